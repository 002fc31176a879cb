//! The cluster's client endpoints, which route each transaction to a node that can serve it.
//!
//! **Runs on:** every node. All agents of one host share the endpoint addresses, and a failed agent simply drops out.
//! **Invariant:** a write transaction goes only to the agreed primary or to a shard owner; a client sees what it
//! would see on a dedicated connection; no password is stored.
//!
//! Each worker is a thread with its own clients and server connections ([`task`]). For each transaction, a client's
//! session ([`session`]) is assigned a connection ([`servers`]) to a node ([`route`]). Messages are forwarded based on
//! their headers, and the server is queried for any session state that the client might have left.
//!
//! **Layers:** `installed` ·
//! `config` ← `api` ← `metrics` ← `wire` ← `servers` ← `route` ← `session` ← `login` ←
//! `monitoring` ← `task`
//!
//! | layer | contents |
//! |---|---|
//! | [`config`] | the `[router]` section of the configuration file, and reloading |
//! | [`api`], [`metrics`] | the status as JSON, counters |
//! | [`wire`] | a worker's event loop, sockets, PostgreSQL protocol messages |
//! | [`servers`] | server connections, pools by role and database, shared listeners |
//! | [`route`] | the choice of node for a transaction, and the data that the node must have applied |
//! | [`session`] | one client: requests, responses and session state |
//! | [`login`] | from the first byte to a session: TLS, authentication, limits; cancel requests |
//! | [`monitoring`] | the admin console, statistics, metrics computed at scrape time |
//! | [`task`] | the worker threads, which accept clients and execute commands |

use std::sync::Arc;

use anyhow::{Context as _, Result};
use prometheus_client::registry::Registry;
use rustls::RootCertStore;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::database_service::DatabaseService;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::maintenance_service::MaintenanceService;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_cluster::shard_service::ShardService;
use synapsedb_cluster::transaction_service::TransactionService;
use synapsedb_cluster::{gossip, peers, postgres, tls};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use config::reload::{ActiveConfig, Reloader};
use login::Admission;
use login::certificates::Certificates;
use metrics::Metrics;
use monitoring::Overview;
use monitoring::exposition::Collector;
use route::cluster::Cluster;
use route::server_query::ServerQuery as _;
use route::write_pause::WritePause;
use servers::dial::Dialer;
use servers::trusted_login::TrustedLogins;
use servers::workers::Workers;
use task::{Task, WorkerResources};
use wire::handover::Handover;
use wire::listen;

pub mod api;
mod config;
pub mod installed;
mod login;
mod metrics;
mod monitoring;
mod route;
mod servers;
mod session;
mod task;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod wire;

pub use config::pools::PoolRule;
pub use config::reload::ConfigLoader;
pub use config::{
    CertificateRole, ClientCertificates, Config, Consistency, Endpoint, PoolMode, ReadRoute,
    ServerTls, WithoutMajority,
};
pub use monitoring::Handle;
pub use monitoring::clients::ClientSession;
use monitoring::stats;
pub use route::cluster::LocalServer;
pub use route::permit::Permit;
pub use servers::backends::{Backend, Backends};
pub use wire::handover::Clients;

/// The router's dependencies on the rest of the agent.
pub struct Environment {
    /// This agent's node.
    pub own: NodeId,
    /// The cluster state.
    pub state: watch::Receiver<Arc<ClusterState>>,
    /// The gossip view.
    pub view: watch::Receiver<Arc<gossip::View>>,
    /// The local server, if it can be used to authenticate clients.
    pub local: Option<LocalServer>,
    /// Reports the DDL of that server, and admits roles whose password has changed.
    pub postgres: Option<postgres::Handle>,
    /// Records the node of the clients' replication slots.
    pub raft: Option<synapsedb_cluster::raft::Handle>,
    /// The connections to the other agents.
    pub peers: Option<peers::Handle>,
    /// Reports the positions of the members and the outcomes of transactions.
    pub replication: Option<Arc<dyn ReplicationService>>,
    /// Commits the transactions whose `synapsedb.commit_scope` is not `local`.
    pub transactions: Option<Arc<dyn TransactionService>>,
    /// Repeats maintenance commands on the other nodes.
    pub maintenance: Option<Arc<dyn MaintenanceService>>,
    /// The additional databases.
    pub databases: Option<Arc<dyn DatabaseService>>,
    /// Describes the distributed tables, and lets their owners catch up with each other.
    pub shards: Option<Arc<dyn ShardService>>,
    /// The TLS configuration for clients; without it, TLS requests are declined.
    pub tls: Option<tls::clients::Files>,
    /// Whether unencrypted connections are rejected.
    pub tls_required: bool,
    /// The CAs that verify server certificates, unless the configuration names others.
    pub authorities: Arc<arc_swap::ArcSwap<RootCertStore>>,
    /// Rereads the agent's configuration file.
    pub read_again: ConfigLoader,
    /// Development mode: roles that have the default password are not prompted for it.
    pub development: bool,
}

impl Environment {
    fn dialer(&self, config: &Config) -> Result<Arc<Dialer>> {
        let mut dialer = Dialer::new(config, Arc::clone(&self.authorities))?;
        let agents = self.postgres.clone().zip(self.peers.clone());
        dialer.trusted_logins =
            agents.map(|(server, peers)| TrustedLogins::new(self.own, server, peers));
        let server = self.local.as_ref().map(|local| &local.control);
        Ok(dialer.with_requirements(self.own, server, self.peers.as_ref(), self.tls_required))
    }

    /// Collects the dependencies from the other components.
    pub fn new(
        config: &Config,
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        replication: Arc<dyn ReplicationService>,
        transactions: Arc<dyn TransactionService>,
        read_again: ConfigLoader,
        development: bool,
    ) -> Self {
        let ClusterHandles { identity, tls, peers, gossip, raft } = cluster;
        let files = tls.client_files(config.client_authority(), config.client_revocations());
        Self {
            own: identity.node,
            state: raft.watch(),
            view: gossip.watch(),
            local: Some(LocalServer::new(postgres)),
            postgres: Some(postgres.clone()),
            peers: Some(peers.clone()),
            replication: Some(replication),
            transactions: Some(transactions),
            maintenance: None,
            databases: None,
            shards: None,
            raft: Some(raft.clone()),
            tls: Some(files),
            tls_required: tls.is_required(),
            authorities: tls.authorities(),
            read_again,
            development,
        }
    }
}

/// Binds the endpoints.
///
/// # Errors
/// An address cannot be bound, for example because the port is in use; the error names the endpoint, the address and
/// the remedy. Or a configured file is unusable; the error names it.
pub fn new(config: Config, environment: Environment) -> Result<Component<Handle>> {
    config.validate_hba()?;
    let mut registry = Registry::default();
    let count = task::workers(&config);
    let mut listeners = Vec::with_capacity(count);
    let first = listen::all(config.read_listen, config.write_listen, config.split_listen)?;
    let address = |listener: &std::net::TcpListener| {
        listener.local_addr().context("router: could not get the address of an endpoint")
    };
    let (read_listen, write_listen) = (address(&first.read)?, address(&first.write)?);
    let split_listen = first.split.as_ref().map(address).transpose()?;
    listeners.push(first);
    for _ in 1..count {
        listeners.push(listen::all(read_listen, write_listen, split_listen)?);
    }
    let dialer = environment.dialer(&config)?;
    let Environment { own, state, view, local, peers, replication, tls, tls_required, .. } =
        environment;
    let Environment { transactions, read_again, development, .. } = environment;
    let tls = tls.map(|files| Certificates::load(files, &config, &mut registry)).transpose()?;
    let reloader = Reloader::new(ActiveConfig::new(config), read_again);
    let permit = Permit::default();
    if peers.is_none() {
        // There is no component that could grant a lease.
        permit.give_unlimited();
    }
    let cluster = Cluster {
        own,
        state,
        view,
        local,
        peers,
        replication,
        transactions,
        maintenance: environment.maintenance,
        databases: environment.databases,
        shards: environment.shards,
        raft: environment.raft,
        draining: CancellationToken::new(),
        write_pause: WritePause::default(),
        shard_pause: WritePause::default(),
        permit,
        postgres: environment.postgres,
        schema: Arc::default(),
        effects: Default::default(),
        handover: Handover::default(),
    };
    let (workers, commands) = Workers::new(count);
    let workers = Arc::new(workers);
    let overview = Arc::new(Overview::new(
        reloader,
        Arc::new(cluster),
        Arc::new(Metrics::register(&mut registry)),
        Arc::clone(&workers),
        Arc::new(Admission::new(tls, tls_required, development)),
    ));
    registry.register_collector(Box::new(Collector::new(&overview)));
    serve_peers(&overview, &workers);
    let handle =
        Handle { overview: Arc::clone(&overview), read_listen, write_listen, split_listen };
    let task = Task::new(WorkerResources { overview, dialer, listeners, commands });
    let reporter = handle.clone();
    Ok(Component::new(handle.clone())
        .with_task("router", |stop| task.run(stop))
        .with_metrics(registry)
        .with_routes(Port::Stats, stats::routes(handle), stats::document())
        .with_status("router", move || reporter.status()))
}

/// Serves the requests of the other agents' routers.
fn serve_peers(overview: &Arc<Overview>, workers: &Arc<Workers>) {
    if let Some(peers) = &overview.cluster.peers {
        login::cancel::serve(workers, peers);
        login::roles::serve(&overview.cluster);
        route::default_scopes::serve(&overview.cluster);
        route::schema_version::serve(&overview.cluster);
        route::snapshots::HasSnapshot::serve(&overview.cluster);
        route::terminations::IsTerminatedByUser::serve(&overview.cluster);
        route::quorum_waits::WaitingCommit::serve(&overview.cluster);
        stats::serve(overview, peers);
        session::drop_database::serve(workers, peers);
        servers::connection_limits::serve(workers, peers);
    }
}
