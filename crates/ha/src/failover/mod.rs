//! Automatic failover: keeps the member registrations and the primary in the cluster state up to date.
//!
//! **Runs on:** every node registers itself; the leader appoints the primary. **Invariant:** only a committed command
//! changes anything, and a decision based on an outdated epoch is refused, so two leaders cannot appoint two primaries.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::peers::BoxFuture;
use synapsedb_cluster::{gossip, postgres};
use synapsedb_core::disk::SyncTimes;
use synapsedb_core::gap::IncompletePolicy;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{Addresses, Command, Outcome};
use synapsedb_core::{backoff, failover, switchover};
use synapsedb_replication as replication;
use tokio::sync::watch;
use utoipa::OpenApi as _;

pub mod api;
mod disk_probe;
mod estimate;
mod facts;
mod faults;
pub mod history;
mod metrics;
mod registration;
mod task;
#[cfg(test)]
mod tests;

pub use disk_probe::Directories;
use history::History;
use task::Task;
pub(crate) use task::wall_clock;

/// The settings that determine when the primary is replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The interval between evaluations of the cluster.
    pub round_ms: u64,
    /// How long a primary whose agent is alive may be unable to serve before it is replaced.
    pub unready_ms: u64,
    /// The minimum interval between primary changes, unless the primary is down or isolated.
    pub cooldown_ms: u64,
    /// What an incomplete node does if it must take over.
    pub incomplete: IncompletePolicy,
    /// Under `reject`: how long a failed primary is awaited if no successor could serve any database.
    pub incomplete_wait_ms: u64,
    /// A node is reachable by another if its last heartbeat there is no older than this.
    pub reachable_age_ms: u64,
    /// How long the primary accepts writes after the last response from a majority.
    pub lease_ms: u64,
    /// In class `local`: how long a new primary may take to apply the transactions received from the previous primary.
    pub catch_up_ms: u64,
    /// A disk that takes longer for a small write has failed.
    pub disk_timeout_ms: u64,
    /// The median sync time above which a disk can be slow; 0 disables the comparison.
    pub slow_disk_ms: u64,
    /// Whether the primary switches over to a healthy node with a higher priority.
    pub failback: bool,
    /// How long that node must have been healthy.
    pub failback_delay_ms: u64,
    /// The minimum interval between automatic switchovers. It doubles with each one.
    pub switchover_cooldown_ms: u64,
    /// How long after the agent's start the primary is not replaced, so that gossip can discover all members.
    pub settle_ms: u64,
    /// The timeout after which a proposal is retried.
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
            catch_up_ms: core.catch_up_ms,
            disk_timeout_ms: 3_000,
            slow_disk_ms: core.slow_disk_ms,
            failback: false,
            failback_delay_ms: 300_000,
            switchover_cooldown_ms: 600_000,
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
            catch_up_ms: self.catch_up_ms,
            slow_disk_ms: self.slow_disk_ms,
        }
    }

    fn switchover(&self) -> switchover::Config {
        switchover::Config {
            failover: self.core(),
            cooldown_ms: self.switchover_cooldown_ms,
            failback_delay_ms: self.failback.then_some(self.failback_delay_ms),
        }
    }

    fn backoff(&self) -> backoff::Config {
        backoff::Config { first_ms: self.register_retry_ms, limit_ms: self.register_retry_max_ms }
    }
}

/// The information that this node registers. Unknown values are empty or zero, and are registered once known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registration {
    /// Registration is deferred until the data has been verified to be the data that the cluster knows.
    pub held: bool,
    /// The node's listen addresses.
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
    /// A member's greatest lag in any additional database.
    lag_ms: Box<dyn Fn(NodeId) -> u64 + Send + Sync>,
    /// Starts an election if there is no contact with a leader.
    stand: Box<dyn Fn() + Send + Sync>,
    /// Sets whether this node leaves the Raft leadership to the other nodes.
    decline_leadership: Box<dyn Fn(bool) + Send + Sync>,
    disk: watch::Receiver<SyncTimes>,
    propose: ProposeFn,
    history: Arc<History>,
}

/// The latest evaluation of the possible successors.
#[derive(Default, PartialEq, Eq)]
struct Successors {
    ranks: BTreeMap<NodeId, failover::Rank>,
    /// See [`failover::is_candidate`].
    includes_this_node: bool,
    /// Set only on the leader.
    plan: Option<switchover::Plan>,
}

/// Reads the component's status.
#[derive(Clone)]
pub struct Handle {
    status: watch::Receiver<api::Status>,
    successors: watch::Receiver<Successors>,
    history: Arc<History>,
}

impl Handle {
    /// Adds an entry to the output of `synapsedb history`.
    pub fn note(&self, what: String) {
        self.history.note(what);
    }

    /// The result of the last evaluation.
    pub fn status(&self) -> api::Status {
        self.status.borrow().clone()
    }

    /// Whether this node's registration is up to date.
    pub fn is_registered(&self) -> bool {
        self.status.borrow().registered
    }

    /// The rank of an active member as the next primary.
    pub(crate) fn rank(&self, node: NodeId) -> Option<failover::Rank> {
        self.successors.borrow().ranks.get(&node).copied()
    }

    /// Waits until this node is the leader and an automatic switchover is due.
    pub(crate) async fn next_switchover(&self) -> switchover::Plan {
        let mut successors = self.successors.clone();
        loop {
            let plan = successors.borrow_and_update().plan;
            match plan {
                Some(plan) => return plan,
                None => task::changed(&mut successors).await,
            }
        }
    }
}

/// Creates the component. `addresses` are this node's listen addresses.
pub fn new(
    config: Config,
    addresses: Addresses,
    directories: Directories,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
    databases: replication::databases::Handle,
) -> Component<Handle> {
    let ClusterHandles { identity, gossip, raft, .. } = cluster;
    let (registration, learning) =
        registration::of_this_node(addresses, postgres, replication, raft, identity.node);
    let (leader, candidate) = (raft.clone(), raft.clone());
    let (seen, lagging) = (gossip.clone(), databases.clone());
    let me = identity.node;
    let (proposer, voter) = (raft.clone(), raft.clone());
    let history = Arc::new(History::open(Some(&directories.node), identity.node));
    let (times, disk) = watch::channel(SyncTimes::default());
    let disk_probe = disk_probe::Task {
        directories,
        timeout_ms: config.disk_timeout_ms,
        health: postgres.health(),
        gossip: gossip.clone(),
        raft: raft.clone(),
        times,
    };
    let environment = Environment {
        history: history.clone(),
        state: raft.watch(),
        view: gossip.watch(),
        registration,
        is_leader: Box::new(move || leader.is_leader()),
        lag_ms: Box::new(move |node| lagging.greatest_lag_ms(node)),
        stand: Box::new(move || candidate.stand_for_election()),
        decline_leadership: Box::new(move |declines| voter.decline_leadership(declines)),
        disk,
        propose: Arc::new(move |command| {
            let raft = proposer.clone();
            Box::pin(async move { Ok(raft.propose(command).await?) })
        }),
    };
    let mut metrics = Registry::default();
    let (handle, task) = from_environment(config, identity.clone(), environment, &mut metrics);
    let estimator = estimate::Estimator {
        failover: handle.clone(),
        detection_ms: task.config.reachable_age_ms.saturating_add(task.config.lease_ms),
        main_name: postgres.local().database,
        main: replication.clone(),
        databases,
    };
    metrics.register_collector(Box::new(estimator.clone()));
    let (told, warned) = (handle.clone(), handle.clone());
    Component::new(handle)
        .with_task("registration", |stop| learning.run(stop))
        .with_task("failover", |stop| task.run(stop))
        .with_loop("faults", faults::watch_server(postgres.health(), gossip.clone()))
        .with_loop("disk probe", disk_probe.run())
        .with_readiness_check(
            "membership",
            registration::readiness_check(raft.clone(), identity.clone()),
        )
        .with_warnings("membership", registration::warnings(raft.clone(), me))
        .with_warnings("failover", move || faults::warnings(&seen.view(), me, &warned.status()))
        .with_metrics(metrics)
        .with_routes(Port::Raft, api::routes(history), api::Document::openapi())
        .with_status("failover", move || told.status())
        .with_status("takeover", move || estimator.status())
}

fn from_environment(
    config: Config,
    identity: Identity,
    environment: Environment,
    registry: &mut Registry,
) -> (Handle, Task) {
    let (sender, status) = watch::channel(api::Status::default());
    let successors = watch::Sender::new(Successors::default());
    let metrics = metrics::Metrics::register(registry);
    (
        Handle { status, successors: successors.subscribe(), history: environment.history.clone() },
        Task { config, identity, environment, metrics, status: sender, successors },
    )
}
