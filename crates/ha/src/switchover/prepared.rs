//! Counts the primary's prepared transactions. They exist only on its server, so a switchover waits for them.
//!
//! Global transactions do not count: Raft decides them, and the next primary commits them during its takeover.

use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Level;

use super::Switchover;

/// The service that returns the number of prepared transactions on an agent's server.
pub(super) const SERVICE: &str = "switchover.prepared";
const TIMEOUT: Duration = Duration::from_secs(2);

/// The primary has prepared transactions.
#[derive(Debug, thiserror::Error)]
#[error(
    "{count} prepared transaction(s) on node {node} did not finish (see pg_prepared_xacts); run COMMIT PREPARED or \
     ROLLBACK PREPARED first, because the next primary cannot finish them"
)]
pub(super) struct PreparedTransactions {
    pub(super) node: NodeId,
    pub(super) count: u64,
}

impl Switchover {
    /// The number of prepared transactions on a node; zero if its agent is too old to report it.
    pub(super) async fn prepared_at(&self, node: NodeId) -> Result<u64> {
        if node == self.me {
            return self.prepared_here().await;
        }
        if self.peers.level_of(node).is_some_and(|level| level < Level::TERMS) {
            return Ok(0);
        }
        self.peers.call_json(node, SERVICE, &(), self.count_timeout(node)).await
    }

    pub(super) async fn prepared_here(&self) -> Result<u64> {
        let (mut count, limit) = (0, self.count_timeout(self.me));
        for replication in self.databases.active().into_iter().chain([self.replication.clone()]) {
            count += tokio::time::timeout(limit, replication.count_prepared_by_users()).await??;
        }
        Ok(count)
    }

    /// The timeout for counting prepared transactions. The query shares its session with statements that flush the WAL.
    fn count_timeout(&self, node: NodeId) -> Duration {
        TIMEOUT + 2 * self.sync_time(node)
    }

    /// The warning for a forced switchover that leaves prepared transactions on `node`.
    pub(super) async fn warning_about(&self, node: NodeId) -> Option<String> {
        let count = self.prepared_at(node).await.ok().filter(|count| *count > 0)?;
        Some(format!(
            "{count} prepared transaction(s) remain on node {node}, and are rolled back if a write conflicts with \
             them; list them with `synapsedb txn ls` and finish them with `synapsedb txn resolve`"
        ))
    }
}
