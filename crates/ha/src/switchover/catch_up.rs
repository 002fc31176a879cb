//! Waits until the next primary shows everything that the current primary has acknowledged.
//!
//! A slow primary avoids the usual WAL flush, which its WAL sender might decode only after eight syncs of its own.

use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::disk::FAST_MS;
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;

use super::Switchover;

/// Takes a time limit, and returns the node's visible positions. Every agent that reports sync times has this service.
pub(super) const SERVICE: &str = "switchover.positions";

impl Switchover {
    /// Makes a slow primary decode its earlier commits before writes are held.
    pub(super) async fn prepare_catch_up(&self, from: NodeId, limit: Duration) -> Result<()> {
        if self.has_slow_syncs(from) {
            self.positions_at(from, limit).await?;
        }
        Ok(())
    }

    pub(super) async fn catch_up(&self, from: NodeId, to: NodeId, deadline: Instant) -> Result<()> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let (main, additional) = tokio::try_join!(
            self.positions_at(from, left()),
            self.databases.committed(from, left())
        )?;
        self.replication.wait_for_position(to, main, left()).await?;
        self.databases.wait_for(to, &additional, left()).await
    }

    async fn positions_at(&self, node: NodeId, limit: Duration) -> Result<VersionVector> {
        if !self.has_slow_syncs(node) {
            let mut position = self.replication.position_of(node, limit).await?;
            position.applied.advance(node, position.published);
            Ok(position.applied)
        } else if node == self.me {
            self.replication.visible_positions(limit).await
        } else {
            self.peers.call_json(node, SERVICE, &limit, limit).await
        }
    }

    fn has_slow_syncs(&self, node: NodeId) -> bool {
        self.sync_time(node) > Duration::from_millis(FAST_MS)
    }
}
