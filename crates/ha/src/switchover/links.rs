//! Makes a switchover wait for the pglogical links. A linked server has one subscription for each node, and could
//! otherwise apply the writes of the new primary before those of the former one.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::postgres::FLUSH_WAL;
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::LINK;

use super::{ANSWERED_WITHIN, LOOKED_EVERY, Switchover};

/// Takes a time limit, and waits until every link has applied the node's commits.
pub(super) const SERVICE: &str = "switchover.links";

impl Switchover {
    pub(super) async fn drain_links(
        &self,
        from: NodeId,
        to: NodeId,
        limit: Duration,
    ) -> Result<()> {
        let drain = async |node| match node == self.me {
            true => self.drain_links_here(limit).await,
            false => self.peers.call_json(node, SERVICE, &limit, limit + ANSWERED_WITHIN).await,
        };
        if self.link_count() > 0 {
            tokio::try_join!(drain(from), drain(to)).context(
                "a pglogical link is behind or down (see `synapsedb link ls`, or specify --force)",
            )?;
        }
        Ok(())
    }

    pub(super) async fn drain_links_here(&self, limit: Duration) -> Result<()> {
        let (started, client) = (Instant::now(), self.replication.shared_sql().await?);
        client.query(FLUSH_WAL, &[]).await?;
        let end: String =
            client.query_one("select pg_current_wal_flush_lsn()::text", &[]).await?.get(0);
        let current = "select from pg_stat_replication
            where usename ~ '^synapsedb_link_' and write_lsn >= $1::text::pg_lsn";
        while client.query_again(current, &[&end]).await?.len() < self.link_count() {
            ensure!(
                started.elapsed() < limit,
                "the remote server has not applied the commits of node {}",
                self.me
            );
            tokio::time::sleep(LOOKED_EVERY).await;
        }
        Ok(())
    }

    fn link_count(&self) -> usize {
        self.raft.jobs().borrow().unfinished_of(LINK).count()
    }
}
