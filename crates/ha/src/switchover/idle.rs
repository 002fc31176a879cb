//! Rolls back the idle transactions that would otherwise keep all writers on a slow disk.
//!
//! Nothing is rolled back while a working or a prepared transaction also blocks the switchover.
//! The switchover still waits until the routers have no open transaction, so none can commit after it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use synapsedb_core::ids::NodeId;

use super::Switchover;

/// Takes the primary, and returns the process IDs that run the transactions of the agent's clients there.
const WRITERS: &str = "switchover.writers";
/// Takes process IDs of the agent's server, and terminates the idle ones.
const TERMINATE: &str = "switchover.terminate_idle";
/// How long a transaction may wait for its client.
const IDLE_MAX: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn serve(shared: &Arc<Switchover>) {
    shared.peers.serve_json(WRITERS, shared, async |this, _, primary| {
        Ok(this.router.writer_pids(primary).await)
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
            if let Err(error) = self.roll_back_idle_once(primary).await {
                tracing::debug!("could not roll back idle transactions: {error:#}");
            }
        }
    }

    async fn roll_back_idle_once(&self, primary: NodeId) -> Result<u64> {
        let view = self.gossip.view();
        let others = self.peers.others().into_iter().filter(|node| view.may_be_running(*node));
        let calls =
            others.map(|node| self.peers.call_json::<Vec<i64>>(node, WRITERS, &primary, TIMEOUT));
        let mut pids = try_join_all(calls).await?.concat();
        pids.extend(self.router.writer_pids(primary).await.into_iter().map(i64::from));
        if pids.is_empty() || self.prepared_at(primary).await? > 0 {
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
