//! The versions by which the router's caches of the catalogs are invalidated.
//!
//! A router uses the servers of all nodes, so every agent announces the DDL that its own server commits or applies. A
//! router also announces the DDL of its clients before it responds, so that their next connection sees the change.
//!
//! During a *series* of DDL, a distant router promises to treat its caches of relations as outdated for a short time.
//! Until that promise expires, clients do not wait for the announcements to that router.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use synapsedb_cluster::postgres::schema_changes::SchemaChange;
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Level;
use tokio::time::{sleep, timeout};

use super::Routes;
use super::cluster::Cluster;
use super::positions::away;

const SERVICE: &str = "router.schema_change";
/// Like [`SERVICE`] for a change of relations, and also obtains a promise.
const SERIES_SERVICE: &str = "router.schema_series";
/// DDL that follows other DDL within this time belongs to a series.
const SERIES_GAP_MS: u64 = 500;
/// How long a router keeps its promise, from the arrival of the request.
const PROMISE_MS: u64 = 1000;
/// How long the promise is relied on, from the start of the request. The difference allows for clock drift.
const RELIED_ON_MS: u64 = 900;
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
    /// The end of this router's promise, or 0.
    promised_until_ms: AtomicU64,
    /// Until when the promises of other routers are relied on.
    promises: Mutex<BTreeMap<NodeId, u64>>,
    /// When a client of this router last changed relations.
    client_ddl_ms: AtomicU64,
}

impl SchemaVersion {
    /// The version of relations. It changes with any DDL, and with every call while this router's promise lasts.
    pub(crate) fn relations(&self) -> u64 {
        // The order matters: a caller that sees the version after a promise also sees the promise.
        let version = self.relations.load(Ordering::Acquire);
        let until_ms = self.promised_until_ms.load(Ordering::Acquire);
        if until_ms == 0 {
            return version;
        } else if lease_clock_ms() >= until_ms {
            let _ = self.promised_until_ms.compare_exchange(
                until_ms,
                0,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
        }
        // The counter skips the result, so no other call returns it.
        self.relations.fetch_add(2, Ordering::AcqRel) + 1
    }

    fn promise(&self, until_ms: u64) {
        self.promised_until_ms.fetch_max(until_ms, Ordering::AcqRel);
        self.advance(SchemaChange::Relations);
    }

    /// The version of routines. It changes when a routine, or an object that calls one, changes.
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
    peers.serve_json(
        SERIES_SERVICE,
        &cluster.schema,
        async |schema: Arc<SchemaVersion>, _, (): ()| {
            schema.promise(lease_clock_ms() + PROMISE_MS);
            Ok(())
        },
    );
}

/// Announces DDL that a client has committed. Returns when no responsive router relies on an older cache.
pub(crate) async fn announce_for_client(routes: &Rc<Routes>, change: SchemaChange) {
    let (cluster, now_ms) = (&routes.cluster, lease_clock_ms());
    let Some(peers) = &cluster.peers else { return };
    let is_series = change == SchemaChange::Relations
        && now_ms < cluster.schema.client_ddl_ms.swap(now_ms, Ordering::Relaxed) + SERIES_GAP_MS;
    let (mut ordinary, mut requests) = (Vec::new(), Vec::new());
    for node in peers.others().into_iter().filter(|node| routes.answers(*node)) {
        let has_promised =
            cluster.schema.promises.lock().get(&node).is_some_and(|until_ms| now_ms < *until_ms);
        if !is_series || !peers.is_distant(node) || peers.level_of(node) < Some(Level::CONTAINMENT)
        {
            ordinary.push(node);
        } else if has_promised {
            routes.servers.events.spawn(request_promise(Rc::clone(routes), node));
        } else {
            requests.push(request_promise(Rc::clone(routes), node));
        }
    }
    let announced = announce(cluster, change, |node| ordinary.contains(&node));
    let _ = tokio::join!(announced, timeout(CALL_TIMEOUT, join_all(requests)));
}

async fn request_promise(routes: Rc<Routes>, node: NodeId) {
    let Some(peers) = &routes.cluster.peers else { return };
    let until_ms = lease_clock_ms() + RELIED_ON_MS;
    let response = peers.call_json::<()>(node, SERIES_SERVICE, &(), CALL_TIMEOUT).await;
    routes.cluster.schema.promises.lock().insert(node, response.map_or(0, |()| until_ms));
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn versions_issued_before_a_promise_expires_are_never_reused() {
        let schema = SchemaVersion::default();
        let mut versions = BTreeSet::from([schema.relations()]);
        schema.promise(u64::MAX);
        assert!((0..3).all(|_| versions.insert(schema.relations())));
        schema.promised_until_ms.store(1, Ordering::Release);
        assert!((0..2).all(|_| versions.insert(schema.relations())));
        assert_eq!(schema.relations(), schema.relations(), "caches are valid again");
        assert_eq!(schema.routines(), 0);
    }
}
