//! Determines how long a new primary expects *late transactions* (stragglers), which a former primary commits after its
//! successor has taken over.
//!
//! A router cannot recall a statement that a server has already received. If the statement waits for a lock, or its
//! host is frozen, it commits after writes that the next primary has acknowledged, and would overwrite them as the
//! later write. Where quorum durability is promised, the primary protects its rows when it applies such a transaction.
//! The primary expects late transactions from every member, so that former primaries need not be tracked.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Epoch, NodeId};
use tokio::time::sleep;

use super::{Handle, Subsystems};

/// The service that returns the age of the oldest open transaction in milliseconds.
const OLDEST: &str = "replication.oldest";
/// Once a server responds again, it starts the statements that were waiting in its sockets within this time.
const BEGUN_WITHIN: Duration = Duration::from_secs(1);
const ASKED_EVERY: Duration = Duration::from_millis(250);
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// Starts responding to the primary.
pub(crate) fn serve(parts: &Arc<Subsystems>) {
    parts.recent.node.peers.serve_json(OLDEST, &parts.recent.node, async |node, _, ()| {
        let client = node.shared_sql().await.map_err(|error| error.to_string())?;
        let row = client.query_one(include_str!("sql/oldest_transaction.sql"), &[]).await;
        Ok(row.map_err(|error| error.to_string())?.get::<_, i64>(0).unsigned_abs())
    });
}

impl Handle {
    /// Starts expecting late transactions if necessary, when this node is about to take over the writes of an epoch.
    pub fn expect_stragglers(&self, epoch: Epoch) {
        let node = &self.parts.recent.node;
        // With terms, the endpoints' late transactions are orphans, and direct writes in class local keep their rules.
        let is_needed = node.config.durability.class > Class::Local
            || self.promises_quorum() && !node.raft.state().terms.has_open();
        // The first primary has no predecessor.
        if is_needed && epoch > Epoch(1) {
            node.stragglers.send_replace(
                node.other_members().into_keys().map(|other| (other, epoch)).collect(),
            );
        }
    }

    /// Waits until no more late transactions are expected. Cancel safe.
    pub async fn outlast_stragglers(&self) {
        let node = &self.parts.recent.node;
        let expected =
            node.other_members().into_keys().filter(|other| node.expects_stragglers_of(*other));
        join_all(expected.map(|other| self.outlast(other))).await;
    }

    async fn outlast(&self, other: NodeId) {
        let node = &self.parts.recent.node;
        let mut heard = None;
        let position = loop {
            let asked = Instant::now();
            if let Ok(oldest_ms) = node.peers.call_json(other, OLDEST, &(), ANSWERED_WITHIN).await
                && asked
                    > *heard.get_or_insert_with(Instant::now)
                        + BEGUN_WITHIN
                        + Duration::from_millis(oldest_ms)
                && let Ok(position) = self.position_of(other, ANSWERED_WITHIN).await
            {
                break position;
            }
            sleep(ASKED_EVERY).await;
        };
        while node.applied.visible().get(other) < position.published {
            sleep(ASKED_EVERY).await;
        }
        node.stragglers.send_if_modified(|expected| expected.remove(&other).is_some());
        tracing::info!(
            "applied all transactions that node {other} started before this node became the primary"
        );
    }
}
