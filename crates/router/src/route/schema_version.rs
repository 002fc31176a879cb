//! The versions by which the router's caches of the catalogs are invalidated.
//!
//! A router uses the servers of all nodes, so every agent announces the DDL that its own server commits or applies. A
//! router also announces the DDL of its clients before it responds, so that their next connection sees the change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use synapsedb_cluster::postgres::schema_changes::SchemaChange;
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::ids::NodeId;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::positions::away;

const SERVICE: &str = "router.schema_change";
/// How long an announcement waits for an agent.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum interval between the announcements of the local server's DDL.
const INTERVAL: Duration = Duration::from_millis(20);
/// When the last announcement is repeated. A commit can be decoded before it is visible, and a call can fail.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// Twice the time within which roles are replicated.
const RECENT_MS: u64 = 2000;

/// Counts the changes in all databases of all nodes.
#[derive(Debug, Default)]
pub(crate) struct SchemaVersion {
    relations: AtomicU64,
    routines: AtomicU64,
    changed_ms: AtomicU64,
}

impl SchemaVersion {
    /// Changes with any DDL.
    pub(crate) fn relations(&self) -> u64 {
        self.relations.load(Ordering::Acquire)
    }

    /// Changes with routines and the objects that call them.
    pub(crate) fn routines(&self) -> u64 {
        self.routines.load(Ordering::Acquire)
    }

    /// Whether a change of roles may not have reached the other nodes yet.
    pub(crate) fn is_recent(&self) -> bool {
        lease_clock_ms() < self.changed_ms.load(Ordering::Acquire) + RECENT_MS
    }

    pub(crate) fn advance(&self, change: SchemaChange) {
        self.changed_ms.store(lease_clock_ms(), Ordering::Release);
        self.relations.fetch_add(1, Ordering::AcqRel);
        self.routines.fetch_add(u64::from(change == SchemaChange::Routines), Ordering::AcqRel);
    }
}

/// Receives the announcements of the other agents.
pub(crate) fn serve(cluster: &Cluster) {
    let Some(peers) = &cluster.peers else { return };
    peers.serve_json(SERVICE, &cluster.schema, async |schema: Arc<SchemaVersion>, _, change| {
        schema.advance(change);
        Ok(())
    });
}

/// Invalidates the caches of the other agents that are `reachable`.
pub(crate) async fn announce(
    cluster: &Cluster,
    change: SchemaChange,
    reachable: impl Fn(NodeId) -> bool,
) {
    let Some(peers) = &cluster.peers else { return };
    let mut calls = Vec::new();
    for node in peers.others().into_iter().filter(|node| reachable(*node)) {
        calls.push(peers.call_json::<()>(node, SERVICE, &change, CALL_TIMEOUT));
    }
    // An agent that misses the call invalidates its caches when its own server applies the change.
    let _ = timeout(CALL_TIMEOUT, join_all(calls)).await;
}

/// Announces the DDL of the local server.
pub(crate) async fn follow_server(cluster: &Cluster) {
    let Some(server) = &cluster.postgres else { return };
    let mut changes = server.schema_changes().watch();
    let (mut routines, mut repeated) = (*changes.borrow(), None);
    loop {
        let is_new = tokio::select! {
            _ = changes.changed() => true,
            () = sleep(REPEAT_AFTER), if repeated.is_some() => false,
        };
        let before = std::mem::replace(&mut routines, *changes.borrow_and_update());
        let mut change =
            if before == routines { SchemaChange::Relations } else { SchemaChange::Routines };
        if is_new {
            repeated = repeated.max(Some(change));
        } else if let Some(earlier) = repeated.take() {
            change = change.max(earlier);
        }
        cluster.schema.advance(change);
        announce(cluster, change, |node| away(cluster, node).is_none()).await;
        sleep(INTERVAL).await;
    }
}
