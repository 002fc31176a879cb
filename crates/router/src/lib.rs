//! The endpoints of the cluster: clients connect here, and each transaction goes to a node that can serve it.
//!
//! **Runs on:** every node; on one machine all agents share the two addresses, and a dead agent simply vanishes.
//! **Invariant:** a write transaction goes to the primary that the cluster has agreed on and to no other node; a
//! client sees what it would see on a connection of its own; no password is kept.
//!
//! Each worker is a thread of its own with its clients and its server connections ([`task`]). A client's session
//! ([`session`]) is lent a connection ([`servers`]) to a node ([`route`]) for a transaction; its bytes are passed on by
//! their headers, and what it may have left behind is asked of the server.
//!
//! **Layers:** `config` ← `api` ← `metrics` ← `wire` ← `servers` ← `route` ← `session` ← `login` ← `show` ← `task`
//!
//! | layer | what is in it |
//! |---|---|
//! | [`config`] | the section `[router]` of the agent's file, and how it is read again |
//! | [`api`], [`metrics`] | the status as JSON, what is counted |
//! | [`wire`] | a worker's event loop, sockets, PostgreSQL's messages |
//! | [`servers`] | connections to servers, their pools by role and database, shared listeners |
//! | [`route`] | which node a transaction goes to, and what that must show by then |
//! | [`session`] | one client: its requests, the answers, what it may have left on a connection |
//! | [`login`] | from the first byte to a session: TLS, password, limits; cancel requests |
//! | [`show`] | the console, the statistics, the metrics at the moment of the scrape |
//! | [`task`] | the threads, which accept clients and are told what to do |

use std::sync::Arc;

use anyhow::{Context as _, Result};
use prometheus_client::registry::Registry;
use rustls::RootCertStore;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_cluster::{gossip, peers, postgres, tls};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use config::reload::{Current, Reloader};
use login::Admission;
use login::certificates::Certificates;
use metrics::Metrics;
use route::cluster::Cluster;
use route::held::Held;
use servers::dial::Dialer;
use servers::workers::Workers;
use show::Overview;
use show::exposition::Collector;
use task::{Parts, Task};
use wire::handover::Handover;
use wire::listen;

pub mod api;
mod config;
mod login;
mod metrics;
mod route;
mod servers;
mod session;
mod show;
mod task;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod wire;

pub use config::pools::PoolRule;
pub use config::reload::ReadAgain;
pub use config::{
    CertificateRole, ClientCertificates, Config, Consistency, Endpoint, PoolMode, ServerTls,
    WithoutMajority,
};
pub use route::cluster::Local;
pub use route::permit::Permit;
pub use servers::backends::{Backend, Backends};
pub use show::Handle;
use show::stats;
pub use wire::handover::Clients;

/// What the router stands on.
pub struct World {
    /// This agent's node.
    pub own: NodeId,
    /// What the cluster has agreed on.
    pub state: watch::Receiver<Arc<ClusterState>>,
    /// What gossip sees.
    pub view: watch::Receiver<Arc<gossip::View>>,
    /// The server beside this agent, if its clients may be let in by it.
    pub local: Option<Local>,
    /// The way to the other agents.
    pub peers: Option<peers::Handle>,
    /// Says how far the members are, and what became of transactions.
    pub replication: Option<Arc<dyn ReplicationService>>,
    /// Answers clients that ask for TLS; without it they are told that there is none.
    pub tls: Option<tls::clients::Files>,
    /// The authorities that servers' certificates are checked against, unless the configuration names others.
    pub authorities: Arc<RootCertStore>,
    /// Reads the agent's file again.
    pub read_again: ReadAgain,
    /// For trying and testing: who has the password that everybody knows is not asked for it.
    pub development: bool,
}

impl World {
    /// Of the components that the router stands on.
    pub fn new(
        config: &Config,
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        replication: Arc<dyn ReplicationService>,
        read_again: ReadAgain,
        development: bool,
    ) -> Self {
        let ClusterHandles { identity, tls, peers, gossip, raft } = cluster;
        Self {
            own: identity.node,
            state: raft.watch(),
            view: gossip.watch(),
            local: Some(Local::new(postgres)),
            peers: Some(peers.clone()),
            replication: Some(replication),
            tls: Some(tls.client_files(config.client_authority(), config.client_revocations())),
            authorities: tls.authorities(),
            read_again,
            development,
        }
    }
}

/// Binds the endpoints.
///
/// # Errors
/// An address cannot be bound, for instance because another program has taken the port; names the endpoint, the
/// address and what to do. Or a file of the configuration cannot be used; names it.
pub fn new(config: Config, world: World) -> Result<Component<Handle>> {
    let mut registry = Registry::default();
    let count = task::workers(&config);
    let mut listeners = Vec::with_capacity(count);
    let first = listen::all(config.read_listen, config.write_listen, config.split_listen)?;
    let read_listen =
        first.read.local_addr().context("router: the read endpoint has no address")?;
    let write_listen =
        first.write.local_addr().context("router: the write endpoint has no address")?;
    let split_listen = first.split.as_ref().map(std::net::TcpListener::local_addr).transpose();
    let split_listen = split_listen.context("router: the split endpoint has no address")?;
    listeners.push(first);
    for _ in 1..count {
        listeners.push(listen::all(read_listen, write_listen, split_listen)?);
    }
    let World { own, state, view, local, peers, replication, tls, .. } = world;
    let World { authorities, read_again, development, .. } = world;
    let tls = tls.map(|files| Certificates::load(files, &mut registry)).transpose()?;
    let dialer = Arc::new(Dialer::new(&config, authorities)?);
    let reloader = Reloader::new(Current::new(config), read_again);
    let draining = CancellationToken::new();
    let (held, permit) = (Held::default(), Permit::default());
    if peers.is_none() {
        // Nobody could grant a lease.
        permit.give_unlimited();
    }
    let cluster = Cluster {
        own,
        state,
        view,
        local,
        peers,
        replication,
        draining,
        held,
        permit,
        handover: Handover::default(),
    };
    let (workers, commands) = Workers::new(count);
    let workers = Arc::new(workers);
    let overview = Arc::new(Overview::new(
        reloader,
        Arc::new(cluster),
        Arc::new(Metrics::register(&mut registry)),
        Arc::clone(&workers),
        Arc::new(Admission::new(tls, development)),
    ));
    registry.register_collector(Box::new(Collector::new(&overview)));
    if let Some(peers) = &overview.cluster.peers {
        login::cancel::serve(&workers, peers);
        login::roles::serve(&overview.cluster);
        stats::serve(&overview, peers);
        session::drop_database::serve(&workers, peers);
    }
    let handle =
        Handle { overview: Arc::clone(&overview), read_listen, write_listen, split_listen };
    let task = Task::new(Parts { overview, dialer, listeners, commands });
    let told = handle.clone();
    Ok(Component::new(handle.clone())
        .runs("router", |stop| task.run(stop))
        .counts(registry)
        .serves(Port::Stats, stats::routes(handle), stats::document())
        .tells("router", move || told.status()))
}
