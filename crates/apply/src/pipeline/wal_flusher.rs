//! Flushes the local WAL, because logical decoding reads only WAL that is on disk.

use std::time::Duration;

use anyhow::Result;
use synapsedb_core::history::{MissingCommit, Visibility};
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::clock;

/// A session that flushes the WAL. It is opened on first use.
#[derive(Default)]
pub(crate) struct WalFlusher {
    client: Option<Client>,
    /// When the last successful wait for decoding began.
    decoded_at: Option<Timestamp>,
}

impl WalFlusher {
    /// Waits until all local commits so far have been decoded, so that the conflict history contains them.
    pub(crate) async fn await_decoded(&mut self, recent: &RecentWrites) -> Result<()> {
        let started = clock::now();
        let client = match self.client.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => recent.node.sql("apply, missing row").await?,
        };
        let client = self.client.insert(client);
        let flushed = client.query_one(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
        let limit = Duration::from_millis(recent.node.config.decode_wait_max_ms);
        recent.wait_decoded(flushed.get::<_, String>(0).parse()?, limit).await?;
        self.decoded_at = Some(started);
        Ok(())
    }

    /// Whether a transaction with this `vector` had seen a commit that is visible here. Unlike `History::seen`, this
    /// does not mistake a pruned local commit for an undecoded one.
    pub(crate) async fn seen(
        &mut self,
        recent: &RecentWrites,
        vector: &VersionVector,
        writer: NodeId,
        time: Timestamp,
        xid: Option<u32>,
    ) -> Result<Visibility> {
        let here = recent.node.identity.node;
        let look_up = || recent.history().seen(here, vector, writer, time, xid);
        let seen = look_up();
        if seen != Visibility::Concurrent(None) || recent.node.activity.has_lost_slot() {
            return Ok(seen);
        }
        let missing = recent.history().missing_commit(here, time, self.decoded_at);
        match missing {
            MissingCommit::Undecoded => return Ok(seen),
            MissingCommit::Ambiguous => self.await_decoded(recent).await?,
            MissingCommit::Pruned => {}
        }
        Ok(match look_up() {
            Visibility::Concurrent(None) => Visibility::Covered,
            known => known,
        })
    }
}
