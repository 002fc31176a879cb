//! Monitoring and administration of the router: the admin console, statistics and metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::Guard;
use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;

use crate::api;
use crate::config::reload::Reloader;
use crate::config::{Config, Endpoint, WithoutMajority};
use crate::login::Admission;
use crate::login::capacity::Capacity;
use crate::metrics::Metrics;
use crate::route::cluster::Cluster;
use crate::route::permit::Permit;
use crate::servers::backends::Backends;
use crate::servers::workers::{AdminCommand, Workers};
use snapshot::Snapshot;

pub(crate) mod clients;
pub(crate) mod console;
pub(crate) mod exposition;
mod handover;
pub(crate) mod snapshot;
pub mod stats;

/// The observable state of this agent's router.
pub(crate) struct Overview {
    pub(crate) reloader: Reloader,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) workers: Arc<Workers>,
    pub(crate) admission: Arc<Admission>,
    /// Limits the audit entries of console users who may not change anything.
    denied_commands: synapsedb_cluster::audit::Limiter,
    /// The latest snapshot of each worker.
    snapshots: Vec<Mutex<Snapshot>>,
    /// The peak number of concurrent clients, by endpoint.
    most_clients: [AtomicU64; Endpoint::COUNT],
}

impl Overview {
    pub(crate) fn new(
        reloader: Reloader,
        cluster: Arc<Cluster>,
        metrics: Arc<Metrics>,
        workers: Arc<Workers>,
        admission: Arc<Admission>,
    ) -> Self {
        Self {
            reloader,
            cluster,
            metrics,
            denied_commands: Default::default(),
            snapshots: (0..workers.count()).map(|_| Mutex::default()).collect(),
            workers,
            admission,
            most_clients: Default::default(),
        }
    }

    /// The active configuration.
    pub(crate) fn config(&self) -> Guard<Arc<Config>> {
        self.reloader.config.load()
    }

    /// `router.clients_max`, or fewer if the limit of open files requires it.
    fn clients_max(&self) -> usize {
        Capacity::of(&self.config()).clients
    }

    /// The latest snapshots of the workers.
    pub(crate) fn snapshots(&self) -> Vec<Snapshot> {
        let read = |slot: &Mutex<Snapshot>| slot.lock().clone();
        self.snapshots.iter().map(read).collect()
    }

    /// Requests current snapshots from the workers.
    pub(crate) async fn look(&self) -> Vec<Snapshot> {
        self.workers.look().await;
        self.snapshots()
    }

    /// Stores a worker's snapshot.
    pub(crate) fn publish(&self, worker: u16, snapshot: Snapshot) {
        let slot = &self.snapshots[usize::from(worker)];
        *slot.lock() = snapshot;
        if worker == 0 {
            self.note_most_clients();
        }
    }

    /// Samples the number of clients.
    fn note_most_clients(&self) {
        let mut clients = [0; Endpoint::COUNT];
        for slot in &self.snapshots {
            let snapshot = slot.lock();
            for session in &snapshot.sessions {
                clients[session.client.endpoint as usize] += 1;
            }
        }
        for endpoint in self.config().endpoints() {
            self.note_most(endpoint, clients[endpoint as usize]);
        }
    }

    /// The peak number of concurrent clients on an endpoint.
    fn note_most(&self, endpoint: Endpoint, clients: u64) -> u64 {
        let most = &self.most_clients[endpoint as usize];
        most.fetch_max(clients, Ordering::Relaxed).max(clients)
    }
}

/// Reads the router's status.
#[derive(Clone)]
pub struct Handle {
    pub(crate) overview: Arc<Overview>,
    pub(crate) read_listen: SocketAddr,
    pub(crate) write_listen: SocketAddr,
    pub(crate) split_listen: Option<SocketAddr>,
}

impl Handle {
    /// The configuration that is in effect.
    pub fn active_config(&self) -> Config {
        Config::clone(&self.overview.reloader.config.load())
    }

    /// Applies the settings that can change at run time, like the console's `RELOAD`.
    ///
    /// # Errors
    /// The configuration is unreadable or invalid; nothing is changed.
    pub async fn reload(&self) -> anyhow::Result<()> {
        self.overview.reloader.reload().await?;
        self.overview.workers.order(&AdminCommand::Reload).await;
        Ok(())
    }

    /// Where the read endpoint listens.
    pub fn read_address(&self) -> SocketAddr {
        self.read_listen
    }

    /// Where the write endpoint listens.
    pub fn write_address(&self) -> SocketAddr {
        self.write_listen
    }

    /// Where the split endpoint listens, if there is one.
    pub fn split_address(&self) -> Option<SocketAddr> {
        self.split_listen
    }

    /// Holds new transactions of the write endpoints for at most this long, or until [`Handle::let_writes_go`].
    pub fn hold_writes(&self, holder: u64, at_most: Duration) {
        self.overview.cluster.write_pause.begin(holder, at_most);
    }

    /// Resumes writes, if this caller is the one that holds them.
    pub fn let_writes_go(&self, holder: u64) {
        self.overview.cluster.write_pause.end(holder);
        self.overview.cluster.shard_pause.end(holder);
    }

    /// Like [`Handle::hold_writes`], for open transactions that are about to depend on the shard map.
    pub fn hold_shard_users(&self, holder: u64, at_most: Duration) {
        self.overview.cluster.shard_pause.begin(holder, at_most);
    }

    /// The number of this agent's transactions that a change of the shard map could make fail.
    pub async fn shard_users(&self, database: synapsedb_core::database::DatabaseId) -> u64 {
        self.overview.workers.order(&AdminCommand::ShardUsers(database)).await
    }

    /// The number of open transactions of this agent's write endpoints on a node.
    pub async fn writing_at(&self, node: NodeId) -> u64 {
        self.overview.workers.order(&AdminCommand::Writing(node)).await
    }

    /// The number of open transactions of all this agent's endpoints on a node.
    pub async fn working_at(&self, node: NodeId) -> u64 {
        self.overview.workers.order(&AdminCommand::Working(node)).await
    }

    /// The server process IDs of the transactions that [`Handle::writing_at`] counts.
    pub async fn writer_pids(&self, node: NodeId) -> Vec<u32> {
        let sessions = self.overview.look().await.into_iter().flat_map(|worker| worker.sessions);
        let servers = sessions.filter(|it| it.is_writing).filter_map(|it| it.server);
        servers.filter(|server| server.node == node).map(|server| server.pid).collect()
    }

    /// The permit that determines to which node writes may be forwarded. None are forwarded until it is granted.
    pub fn permit(&self) -> &Permit {
        &self.overview.cluster.permit
    }

    /// Whether writes continue when the lease cannot be renewed.
    pub fn writes_without_majority(&self) -> bool {
        self.overview.config().without_majority == WithoutMajority::Write
    }

    /// Whether all attempts to connect to a node's server have been failing.
    pub fn cannot_reach(&self, node: NodeId) -> bool {
        self.overview.workers.outages.has(node)
    }

    /// Whether a node's agent reports that its server has stopped or is unresponsive.
    pub fn server_has_failed(&self, node: NodeId) -> bool {
        self.overview.cluster.server_has_failed(node)
    }

    /// Announces that the deadlock detector is about to cancel a backend. If that backend reports 57014 within the next
    /// few seconds, its client receives 40P01 with this detail instead.
    pub fn expect_deadlock(&self, node: NodeId, pid: u32, detail: String) {
        self.overview.workers.deadlock_victims.expect(node, pid, detail);
    }

    /// Withdraws the announcement of [`Self::expect_deadlock`], because the backend was not canceled.
    pub fn withdraw_deadlock(&self, node: NodeId, pid: u32) {
        self.overview.workers.deadlock_victims.withdraw(node, pid);
    }

    /// The router's sessions on the servers.
    pub fn backends(&self) -> &Backends {
        &self.overview.workers.backends
    }

    /// The status, at most one second old.
    pub fn status(&self) -> api::Status {
        let overview = &self.overview;
        let snapshots = overview.snapshots();
        let sessions = snapshots.iter().flat_map(|snapshot| &snapshot.sessions);
        let open = sessions.filter(|session| session.server.is_some() && session.pin.is_none());
        let oldest = open.filter_map(|session| session.asked).max().unwrap_or_default();
        api::Status {
            read_listen: self.read_listen.to_string(),
            write_listen: self.write_listen.to_string(),
            split_listen: self.split_listen.map(|address| address.to_string()),
            tls: overview.admission.tls.is_some(),
            primary: overview.cluster.state.borrow().primary.map(NodeId::get),
            pool_mode: overview.config().pool_mode.usual(),
            clients: overview.admission.clients.taken(),
            clients_max: overview.clients_max(),
            endpoints: snapshot::endpoints(overview, &snapshots),
            pools: snapshot::pools(&snapshots),
            draining: overview.cluster.draining.is_cancelled(),
            oldest_transaction_ms: oldest.as_millis() as u64,
            totals: overview.metrics.totals(),
        }
    }
}
