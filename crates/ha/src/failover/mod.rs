//! Automatic failover: keeps the member registrations and the primary in the cluster state up to date.
//!
//! **Runs on:** every node registers itself; the leader appoints the primary. **Invariant:** only a committed command
//! changes anything, and a decision based on an outdated epoch is refused, so two leaders cannot appoint two primaries.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::peers::BoxFuture;
use synapsedb_cluster::{gossip, postgres};
use synapsedb_core::gap::IncompletePolicy;
use synapsedb_core::state::{Addresses, Command, Outcome};
use synapsedb_core::{backoff, failover};
use synapsedb_replication as replication;
use tokio::sync::watch;
use utoipa::OpenApi as _;

pub mod api;
mod facts;
mod faults;
pub mod history;
mod metrics;
mod registration;
mod task;
#[cfg(test)]
mod tests;

pub(crate) use facts::is_reachable;
use history::History;
use task::Task;

/// When the primary is replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Between two looks at the cluster.
    pub round_ms: u64,
    /// How long a primary whose agent lives may be unable to serve before it is replaced.
    pub unready_ms: u64,
    /// How long after a change of the primary the next one waits, unless the primary is down or cut off.
    pub cooldown_ms: u64,
    /// What an incomplete node does if it must take over.
    pub incomplete: IncompletePolicy,
    /// Under `reject`: how long a failed primary is awaited if no successor could serve any database.
    pub incomplete_wait_ms: u64,
    /// A node is reachable by another if its last heartbeat there is no older than this.
    pub reachable_age_ms: u64,
    /// For how long the primary takes writes after a majority has answered it last.
    pub lease_ms: u64,
    /// In class `local`: how long a new primary may take to apply what has arrived of the last one.
    pub catch_up_ms: u64,
    /// A disk that takes longer for a small write has failed.
    pub disk_timeout_ms: u64,
    /// After the agent's start: how long a primary is left alone, until gossip has heard of everybody.
    pub settle_ms: u64,
    /// How long a proposal may take before it is made again.
    pub propose_timeout_ms: u64,
    /// The longest wait after the first failed registration; it doubles with every further one.
    pub register_retry_ms: u64,
    /// The longest wait between two registrations.
    pub register_retry_max_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        let core = failover::Config::default();
        Self {
            round_ms: 100,
            unready_ms: core.unready_ms,
            cooldown_ms: core.cooldown_ms,
            incomplete: IncompletePolicy::default(),
            incomplete_wait_ms: core.incomplete_wait_ms,
            reachable_age_ms: 500,
            lease_ms: 800,
            catch_up_ms: 5_000,
            disk_timeout_ms: 3_000,
            settle_ms: 1_500,
            propose_timeout_ms: 5_000,
            register_retry_ms: 100,
            register_retry_max_ms: 2_000,
        }
    }
}

impl Config {
    fn core(&self) -> failover::Config {
        let incomplete_wait_ms = match self.incomplete {
            IncompletePolicy::Serve => 0,
            IncompletePolicy::Reject => self.incomplete_wait_ms,
        };
        failover::Config {
            incomplete_wait_ms,
            unready_ms: self.unready_ms,
            cooldown_ms: self.cooldown_ms,
        }
    }

    fn backoff(&self) -> backoff::Config {
        backoff::Config { first_ms: self.register_retry_ms, limit_ms: self.register_retry_max_ms }
    }
}

/// What this node tells the cluster of itself. What is not known yet is empty or zero, and told when it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registration {
    /// Not to be told yet: whether the data is what the cluster knows has not been seen.
    pub held: bool,
    /// Where it listens.
    pub addresses: Addresses,
    /// PostgreSQL's identifier of its data directory.
    pub system_identifier: String,
    /// The server's `server_version_num`.
    pub postgres_version: u32,
}

/// Proposes a command: its outcome, or why it was not committed.
type ProposeFn = Arc<dyn Fn(Command) -> BoxFuture<Result<Outcome>> + Send + Sync>;

/// The inputs and actions that failover needs from other components.
struct Environment {
    state: watch::Receiver<Arc<synapsedb_core::state::ClusterState>>,
    view: watch::Receiver<Arc<gossip::View>>,
    registration: watch::Receiver<Registration>,
    is_leader: Box<dyn Fn() -> bool + Send + Sync>,
    /// A member's greatest lag in any database.
    lag_ms: Box<dyn Fn(synapsedb_core::ids::NodeId) -> u64 + Send + Sync>,
    /// Stands for election if no leader is heard.
    stand: Box<dyn Fn() + Send + Sync>,
    propose: ProposeFn,
    history: Arc<History>,
}

/// Reads the component's status.
#[derive(Clone)]
pub struct Handle {
    status: watch::Receiver<api::Status>,
    history: Arc<History>,
}

impl Handle {
    /// Adds a sentence to what `synapsedb history` shows.
    pub fn note(&self, what: String) {
        self.history.note(what);
    }

    /// What was decided last.
    pub fn status(&self) -> api::Status {
        self.status.borrow().clone()
    }

    /// Whether the cluster knows this node as it is now.
    pub fn is_registered(&self) -> bool {
        self.status.borrow().registered
    }
}

/// Makes the component. `addresses` are where this node listens, `dir` is its directory.
pub fn new(
    config: Config,
    addresses: Addresses,
    dir: &Path,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
    databases: replication::databases::Handle,
) -> Component<Handle> {
    let ClusterHandles { identity, gossip, raft, .. } = cluster;
    let (registration, learning) =
        registration::of_this_node(addresses, postgres, replication, raft, identity.node);
    let (leader, candidate) = (raft.clone(), raft.clone());
    let faults = faults::Task::new(&config, dir, postgres, gossip);
    let seen = gossip.clone();
    let me = identity.node;
    let proposer = raft.clone();
    let history = Arc::new(History::open(Some(dir), identity.node));
    let environment = Environment {
        history: history.clone(),
        state: raft.watch(),
        view: gossip.watch(),
        registration,
        is_leader: Box::new(move || leader.is_leader()),
        lag_ms: Box::new(move |node| databases.greatest_lag_ms(node)),
        stand: Box::new(move || candidate.stand_for_election()),
        propose: Arc::new(move |command| {
            let raft = proposer.clone();
            Box::pin(async move { Ok(raft.propose(command).await?) })
        }),
    };
    let mut metrics = Registry::default();
    let (handle, task) = from_environment(config, identity.clone(), environment, &mut metrics);
    let told = handle.clone();
    Component::new(handle)
        .with_task("registration", |stop| learning.run(stop))
        .with_task("failover", |stop| task.run(stop))
        .with_loop("faults", faults.run())
        .with_readiness_check(
            "membership",
            registration::readiness_check(raft.clone(), identity.clone()),
        )
        .with_warnings("failover", move || faults::warnings(&seen.view(), me))
        .with_metrics(metrics)
        .with_routes(Port::Raft, api::routes(history), api::Document::openapi())
        .with_status("failover", move || told.status())
}

fn from_environment(
    config: Config,
    identity: Identity,
    environment: Environment,
    registry: &mut Registry,
) -> (Handle, Task) {
    let (sender, status) = watch::channel(api::Status::default());
    let metrics = metrics::Metrics::register(registry);
    (
        Handle { status, history: environment.history.clone() },
        Task { config, identity, environment, metrics, status: sender },
    )
}
