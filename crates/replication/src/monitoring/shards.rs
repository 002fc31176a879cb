//! The operations that shard owners require from replication.

use std::time::Duration;

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::global::branches::Branches;
use synapsedb_replica::terms::limit::Pause;

use super::Handle;

impl Handle {
    /// A position of this node's stream that includes every commit that is visible now.
    ///
    /// # Errors
    /// The server does not respond, or its WAL is not decoded, within `limit`.
    pub async fn last_commit(&self, limit: Duration) -> Result<Lsn> {
        self.parts.positions.last_commit.get(&self.parts.recent, limit).await
    }

    /// The unfinished global transactions of this node.
    pub fn branches(&self) -> &Branches {
        &self.parts.recent.branches
    }

    /// Pauses the apply workers for a snapshot, unless another caller has paused them.
    pub fn pause_apply(&self) -> Option<Pause> {
        self.parts.recent.terms.snapshot_limit.pause()
    }
}
