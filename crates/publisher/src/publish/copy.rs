//! Publishes a global transaction that this node has committed as its origin or as a substitute.

use std::time::Duration;

use anyhow::Result;
use synapsedb_core::two_phase::Gid;
use synapsedb_replica::global::copy;
use synapsedb_replica::queries;

use super::{OpenTransaction, Publisher};

/// The interval between checks for a commit that is in the WAL but not visible yet.
const VISIBILITY_POLL: Duration = Duration::from_millis(1);

impl Publisher<'_> {
    /// Spools the GID as the first message of the open transaction, if this agent has committed it as a global one.
    pub(super) fn begin_known_copy(&mut self) -> Result<()> {
        let gid = self.recent.branches.published_as(self.begun.1);
        self.is_copy = gid.is_some();
        gid.map_or(Ok(()), |gid| self.spool_gid(&gid))
    }

    /// Like [`Self::begin_known_copy`], for a global transaction that was committed before the agent or the stream
    /// restarted.
    pub(super) async fn begin_recorded_copy(&mut self) -> Result<()> {
        self.is_copy = true;
        if !matches!(self.open, OpenTransaction::Local { .. }) {
            return Ok(());
        }
        // Without a record, the decision has been pruned, so no other node has the transaction prepared.
        let gid = self.recorded_gid(self.begun.1).await?;
        gid.map_or(Ok(()), |gid| self.spool_gid(&gid))
    }

    fn spool_gid(&mut self, gid: &Gid) -> Result<()> {
        let here = self.recent.node.identity.node;
        self.recent.history().published(here, self.begun.0, gid.origin());
        self.spool(&copy::message(gid))
    }

    async fn recorded_gid(&mut self, xid: u32) -> Result<Option<Gid>> {
        let client = self.relations.session(&self.recent.node).await?;
        let (is_visible, xids) = (queries::VISIBLE_COMMITS, vec![i64::from(xid)]);
        while !client.query_one(is_visible, &[&xids]).await?.get::<_, bool>(0) {
            tokio::time::sleep(VISIBILITY_POLL).await;
        }
        let row =
            client.query_opt(include_str!("sql/recorded_gid.sql"), &[&xid.to_string()]).await?;
        Ok(row.and_then(|row| row.get::<_, &str>(0).parse().ok()))
    }
}
