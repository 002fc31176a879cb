//! Rolls back the idle transactions that would otherwise keep all writers on a slow disk.
//!
//! The switchover still waits until the routers have no open transaction, so none can commit after it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;

use super::Switchover;

/// Takes the primary, and rolls back the idle transactions of the agent's clients there.
const ROLL_BACK: &str = "switchover.roll_back_idle";
/// Takes process IDs of the agent's server, and terminates the idle ones.
const TERMINATE: &str = "switchover.terminate_idle";
/// How long a transaction may wait for its client.
const IDLE_MAX: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn serve(shared: &Arc<Switchover>) {
    shared.peers.serve_json(ROLL_BACK, shared, async |this, _, primary| {
        this.roll_back_idle_here(primary).await.map_err(|error| format!("{error:#}"))
    });
    shared.peers.serve_json(TERMINATE, shared, async |this, _, pids| {
        this.terminate_idle(pids).await.map_err(|error| format!("{error:#}"))
    });
}

impl Switchover {
    /// Rolls back the idle transactions of all routers. It never returns.
    pub(super) async fn roll_back_idle(&self, primary: NodeId) -> Result<()> {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let (own, others) = tokio::join!(
                self.roll_back_idle_here(primary),
                self.count_at_others(ROLL_BACK, &primary, TIMEOUT)
            );
            if let Err(error) = own.and(others) {
                tracing::debug!("could not roll back idle transactions: {error:#}");
            }
        }
    }

    async fn roll_back_idle_here(&self, primary: NodeId) -> Result<u64> {
        let pids: Vec<i64> =
            self.router.writer_pids(primary).await.into_iter().map(i64::from).collect();
        if pids.is_empty() {
            Ok(0)
        } else if primary == self.me {
            self.terminate_idle(pids).await
        } else {
            self.peers.call_json(primary, TERMINATE, &pids, TIMEOUT).await
        }
    }

    async fn terminate_idle(&self, pids: Vec<i64>) -> Result<u64> {
        let (client, seconds) = (self.replication.shared_sql().await?, IDLE_MAX.as_secs_f64());
        let count: i64 =
            client.query_one(include_str!("idle.sql"), &[&pids, &seconds]).await?.get(0);
        if count > 0 {
            let message =
                format!("rolled back {count} idle transaction(s) that blocked the switchover");
            tracing::warn!("{message}");
            self.failover.note(message);
        }
        Ok(count.cast_unsigned())
    }
}
