//! The cluster state, such as the members and the primary, agreed by a majority and stored on disk.
//!
//! **Runs on:** every node. **Invariant:** an outcome is returned only after a majority has the command on disk, and a
//! node never loses a vote or an entry: it refuses to start if its file is damaged or missing.
//!
//! openraft provides consensus ([`log`] and [`machine`] store its data in one redb file, [`network`] sends its messages
//! over `peers`). In addition, [`task`] suspends the heartbeats of a leader that has no majority or a stalled disk, so
//! that the other nodes can elect a new one. Proposals are forwarded to the leader and take effect once, even if
//! retried. The decisions on global transactions take a path of their own: [`decision_queue`], [`journal`] and
//! [`decision_store`]. [`election`] adds a pre-vote, with timeouts that follow the network and the disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use openraft::{ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use synapsedb_core::database::{self, DatabaseId};
use synapsedb_core::election::{Timing, WriteTimes};
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::JobTable;
use synapsedb_core::state::{ClusterState, Command, Outcome};
use synapsedb_core::two_phase::{DecisionLog, Proposal};
use tokio::sync::watch;
use utoipa::OpenApi as _;
use uuid::Uuid;

use crate::component::{Component, Port};
use crate::identity::Identity;
use crate::os::files;
use crate::peers::{self, PeerAddress};

pub mod api;
mod async_runtime;
mod decision_queue;
mod decision_store;
mod election;
mod journal;
mod log;
mod machine;
mod network;
mod projection;
mod propose;
mod rollback_check;
mod store;
mod task;
#[cfg(test)]
mod tests;
mod voters;

pub use propose::ProposeError;
pub use task::Task;
pub(crate) use voters::FAREWELL;

/// The timing, limits and location of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The directory of `raft.redb`. The file `raft.started` next to the directory records that the log exists.
    pub dir: PathBuf,
    /// Time between two heartbeats of a leader.
    pub heartbeat_ms: u64,
    /// The minimum election timeout: the time without a leader after which a node starts an election.
    pub election_min_ms: u64,
    /// The maximum election timeout. It is also the leader's lease, during which no node votes for another candidate.
    pub election_max_ms: u64,
    /// The timeout for a proposal to find a leader and commit.
    pub propose_timeout_ms: u64,
    /// A leader whose write to disk takes longer than this stops its heartbeats, so that another is elected.
    pub disk_stall_ms: u64,
    /// How many entries are applied between two snapshots, at least.
    pub snapshot_entries: u64,
    /// How many entries that a snapshot covers are kept for followers that are a little behind.
    pub keep_entries: u64,
    /// The size of the chunks in which a snapshot is sent.
    pub snapshot_chunk_bytes: u64,
    /// The timeout for sending one snapshot chunk.
    pub snapshot_timeout_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            dir: PathBuf::from("raft"),
            heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 600,
            propose_timeout_ms: 10_000,
            disk_stall_ms: 1_000,
            snapshot_entries: 1_000,
            keep_entries: 500,
            snapshot_chunk_bytes: 1024 * 1024,
            snapshot_timeout_ms: 10_000,
        }
    }
}

/// How long a slow write extends the timeouts.
const WRITE_AGE_MAX: Duration = Duration::from_secs(10);

/// How long a node stays ready after it last knew a leader.
const ELECTION_GRACE: Duration = Duration::from_secs(5);

impl Config {
    fn openraft(&self, cluster_id: Uuid) -> Result<openraft::Config> {
        ensure!(self.heartbeat_ms > 0, "raft.heartbeat_ms must be at least 1");
        let config = openraft::Config {
            cluster_name: cluster_id.to_string(),
            // Only a fallback: `Task::be_heard` sends the heartbeats, on a more precise timer.
            heartbeat_interval: self
                .election_min_ms
                .saturating_sub(self.heartbeat_ms)
                .max(self.heartbeat_ms),
            // See `election`.
            enable_elect: false,
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            install_snapshot_timeout: self.snapshot_timeout_ms,
            snapshot_max_chunk_size: self.snapshot_chunk_bytes.max(1),
            // See `Task::compact`.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.keep_entries,
            // A follower that lags by more than a snapshot interval plus the retained entries receives the snapshot.
            replication_lag_threshold: self
                .snapshot_entries
                .saturating_add(self.keep_entries)
                .saturating_mul(2)
                .max(1_000),
            ..openraft::Config::default()
        };
        config.validate().context(
            "invalid section [raft]: heartbeat_ms < election_min_ms < election_max_ms must hold",
        )
    }
}

/// The agreed cluster state at the time when this node's agent stopped; `None` if there is no readable log. The agent
/// must not be running.
pub fn last_state(dir: &Path, identity: &Identity) -> Option<ClusterState> {
    if !dir.join(store::FILE).exists() {
        return None;
    }
    let (dir, identity) = (dir.to_owned(), identity.clone());
    // redb may panic over a damaged file.
    let opened = std::thread::spawn(move || store::Store::open(&dir, &identity)).join();
    let (_, loaded) = opened.ok()?.ok()?;
    Some(loaded.applied.into_state())
}

/// Makes this node the only voter, and removes the `lost` members. Its agent must not be running. The remaining members
/// receive its state when they start, and become voters again.
///
/// # Errors
/// The log cannot be read or written; it is unchanged then.
pub async fn restore_quorum(dir: &Path, identity: &Identity, lost: &[NodeId]) -> Result<()> {
    let (store, loaded) = store::Store::open(dir, identity)?;
    machine::force_single_voter(&store, loaded, identity.node, lost).await
}

/// Discards the log of a stopped node for a restore. A founder bootstraps the new log even if it is not the first
/// member, which may be down.
pub fn reset(dir: &Path, is_founder: bool) -> Result<()> {
    files::remove(dir)?;
    files::remove(&dir.with_file_name(store::STARTED))?;
    if is_founder {
        files::make_dir(dir, 0o700)?;
        files::write_atomic(&dir.join(FOUNDER), b"", 0o600)?;
    }
    Ok(())
}

const FOUNDER: &str = "founder";

type RaftNode = openraft::Raft<machine::TypeConfig>;

/// The state shared by the handle, the task and the services.
struct Shared {
    config: Config,
    identity: Identity,
    raft: RaftNode,
    peers: peers::Handle,
    store: store::Store,
    applied: watch::Receiver<machine::AppliedIndex>,
    state: watch::Receiver<Arc<ClusterState>>,
    decisions: watch::Receiver<DecisionLog>,
    decision_queue: decision_queue::Queue,
    jobs: watch::Receiver<Arc<JobTable>>,
    /// The index of the last entry when the agent started.
    initial_index: Option<u64>,
    /// This node leads without a majority, or with a stalled disk: it neither counts as leader nor renews its lease.
    silenced: AtomicBool,
    election: election::Timer,
    /// How long a durable write took when the agent started.
    initial_write: Duration,
    /// See [`Handle::report_sync_time`].
    sync_ms: Mutex<Option<u64>>,
    /// The highest commit index that a leader has reported since the agent started; 0 if none has.
    leader_commit: AtomicU64,
    /// When this node last knew a leader, which may be itself.
    leader_seen: Mutex<Option<Instant>>,
}

/// Proposes commands and reads the replicated state.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
    projection: Option<Arc<projection::Projection>>,
}

/// Opens and verifies the log, starts Raft, and serves its calls. The member with the lowest ID bootstraps the cluster
/// if its log has always been empty.
///
/// # Errors
/// A setting is out of range; the log is damaged, missing or belongs to another node; or this node is not a member.
pub async fn new(
    config: Config,
    identity: Identity,
    addresses: Vec<PeerAddress>,
    peers: peers::Handle,
) -> Result<Component<Handle>> {
    let mut metrics = Registry::default();
    let openraft_config = Arc::new(config.openraft(identity.cluster_id)?);
    let members: BTreeSet<u64> =
        addresses.iter().map(|member| u64::from(member.node.get())).collect();
    let me = u64::from(identity.node.get());
    ensure!(
        members.contains(&me),
        "node {me} is not in the list of members; add a [[member]] table for it"
    );
    let (dir, owner) = (config.dir.clone(), identity.clone());
    let opened = tokio::task::spawn_blocking(move || store::Store::open(&dir, &owner)).await;
    let file = config.dir.join(store::FILE);
    let (store, loaded) = match opened {
        Ok(opened) => opened?,
        // redb trusts what it reads to be well-formed and may panic when it is not.
        Err(panic) => bail!(store::damaged(&file, &format!("could not read it ({panic})"))),
    };
    let pristine = loaded.pristine;
    rollback_check::check(&peers, identity.uuid, loaded.last_index).await?;
    store.register(&mut metrics);
    let (decided, decisions) = watch::channel(loaded.decisions);
    let (machine, applied, state) = machine::Machine::new(store.clone(), loaded.applied, decided);
    let (log, jobs) = (log::Log::new(store.clone(), state.clone()), machine.jobs());
    let network =
        network::Network::new(peers.clone(), &identity, state.clone(), &log, &mut metrics);
    let raft = RaftNode::new(me, openraft_config, network, log, machine)
        .await
        .with_context(|| format!("could not start Raft from {}", file.display()))?;
    let shared = Arc::new(Shared {
        config,
        identity,
        raft,
        peers,
        store,
        applied,
        state,
        decisions,
        decision_queue: decision_queue::Queue::default(),
        jobs,
        initial_index: loaded.last_index,
        silenced: AtomicBool::new(false),
        election: election::Timer::new(),
        initial_write: loaded.write,
        sync_ms: Mutex::new(None),
        leader_commit: AtomicU64::new(0),
        leader_seen: Mutex::new(None),
    });
    rollback_check::serve(&shared);
    network::serve(&shared);
    propose::serve(&shared);
    decision_queue::serve(&shared);
    // Several nodes may safely bootstrap with the same members.
    if pristine && (members.first() == Some(&me) || shared.config.dir.join(FOUNDER).exists()) {
        tracing::info!(?members, "bootstrapping the cluster");
        shared.raft.initialize(members).await.context("could not bootstrap the cluster")?;
    }
    let task = Task::new(shared.clone(), &mut metrics);
    Ok(component(Handle { shared, projection: None }, task, metrics))
}

fn component(handle: Handle, task: Task, metrics: Registry) -> Component<Handle> {
    let (told, led, appointed) = (handle.clone(), handle.clone(), handle.clone());
    Component::new(handle.clone())
        .with_task("raft", |stop| task.run(stop))
        .with_metrics(metrics)
        .with_routes(Port::Raft, api::routes(handle), api::Document::openapi())
        .with_status("raft", move || told.status())
        .with_readiness_check("raft", leader_check(led))
        .with_readiness_check("primary", move || {
            let nobody = appointed.state().primary.is_none();
            nobody.then(|| "no primary has been appointed".to_owned())
        })
}

/// The readiness check for a majority. It tolerates an election: the loss of the leader would otherwise make all nodes
/// unready at the same time.
fn leader_check(raft: Handle) -> impl Fn() -> Option<String> {
    move || {
        let last_seen = raft.shared.observe_leader();
        let is_recent = last_seen.is_some_and(|seen| seen.elapsed() < ELECTION_GRACE);
        (!is_recent).then(|| "no leader is known".to_owned())
    }
}

impl Handle {
    /// A handle whose state and commands concern the terms, DDL lock and shards of an additional database.
    pub(crate) fn of_database(&self, id: DatabaseId) -> Self {
        Self {
            shared: self.shared.clone(),
            projection: Some(projection::Projection::follow(id, self.watch())),
        }
    }

    /// The database that this handle concerns.
    pub fn database(&self) -> DatabaseId {
        self.projection.as_ref().map_or(DatabaseId::MAIN, |projection| projection.id)
    }

    /// Proposes `command` and waits up to `raft.propose_timeout_ms` until it is committed and applied. A follower
    /// forwards it to the leader. A proposal takes effect once, however often it is retried. When this returns,
    /// [`Handle::state`] of this node includes the command, unless this node lags far behind.
    ///
    /// # Errors
    /// [`ProposeError`]: the command may still be committed later.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        let command = match self.database() {
            DatabaseId::MAIN => command,
            _ if matches!(command, Command::SetGap { .. } | Command::SetSuspicion { .. }) => {
                command
            }
            id => Command::Database(id, database::Change::Command(Box::new(command))),
        };
        propose::propose(&self.shared, command).await
    }

    /// Queues a change of the decision log and returns immediately; it may be called from any thread. The proposal is
    /// repeated for at most `raft.propose_timeout_ms`, and can be lost. [`Handle::decisions`] shows the result.
    pub fn propose_decision(&self, proposal: Proposal) {
        self.shared.decision_queue.push([proposal]);
    }

    /// Like [`Handle::propose_decision`], for proposals that should share an entry.
    pub fn propose_decisions(&self, proposals: Vec<Proposal>) {
        self.shared.decision_queue.push(proposals);
    }

    /// The decision log as this node has applied it. It never moves backward while the agent runs, but can lack the
    /// latest decisions after a restart until [`Handle::has_current_state`]. A borrow blocks Raft, so keep it short.
    pub fn decisions(&self) -> watch::Receiver<DecisionLog> {
        self.shared.decisions.clone()
    }

    /// The jobs as this node has applied them.
    pub fn jobs(&self) -> watch::Receiver<Arc<JobTable>> {
        self.shared.jobs.clone()
    }

    /// The replicated state as this node has applied it.
    pub fn state(&self) -> Arc<ClusterState> {
        match &self.projection {
            Some(projection) => projection.current().borrow().clone(),
            None => self.shared.state.borrow().clone(),
        }
    }

    /// Like [`Handle::state`], but with the main database's terms even if this handle concerns another database.
    pub fn unprojected_state(&self) -> Arc<ClusterState> {
        self.shared.state.borrow().clone()
    }

    /// Subscribes to the replicated state.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        match &self.projection {
            Some(projection) => projection.current().subscribe(),
            None => self.shared.state.clone(),
        }
    }

    /// Whether this node leads and a majority has confirmed that within the lease.
    pub fn is_leader(&self) -> bool {
        self.shared.leads()
    }

    /// The leader as this node knows it; `None` while there is none, or when this node leads without a majority.
    pub fn leader(&self) -> Option<NodeId> {
        self.shared.leader()
    }

    /// Whether [`Handle::state`] includes everything that was committed before the agent started. Until then it is the
    /// state that was stored on disk, and [`Handle::leader`] is the leader of that time.
    pub fn has_current_state(&self) -> bool {
        if self.shared.has_lost_leader() {
            return false;
        }
        let Shared { raft, leader_commit, initial_index, .. } = &*self.shared;
        let (leads, committed) = (self.is_leader(), leader_commit.load(Ordering::Acquire));
        let metrics = raft.metrics();
        let metrics = metrics.borrow();
        // A leader knows what its predecessors committed only once an entry of its own term is committed.
        // A leader that resumes its term after a restart must also apply its own log again.
        metrics.last_applied.is_some_and(|applied| {
            let has_replayed = Some(applied.index) >= metrics.last_log_index.min(*initial_index);
            applied.leader_id.term == metrics.current_term
                && ((leads && has_replayed) || (1..=applied.index).contains(&committed))
        })
    }

    /// Starts an election as soon as the other members may vote, for a caller that knows that the leader is gone. Raft
    /// would otherwise wait up to twice as long, to avoid simultaneous elections.
    pub fn stand_for_election(&self) {
        let Shared { config, election, .. } = &*self.shared;
        if election.silence_ms() > self.shared.timing().leader_lease_ms() + config.heartbeat_ms / 4
        {
            election.expedite.notify_one();
        }
    }

    /// Whether this node votes. During its promotion, the previous voters still need a majority of their own.
    pub fn is_voter(&self) -> bool {
        let membership = self.shared.raft.metrics().borrow().membership_config.clone();
        let me = u64::from(self.shared.identity.node.get());
        membership
            .membership()
            .get_joint_config()
            .first()
            .is_some_and(|voters| voters.contains(&me))
    }

    /// Reports the current sync time of the disk, so that a slow start does not extend the timeouts permanently.
    pub fn report_sync_time(&self, sync_ms: u64) {
        *self.shared.sync_ms.lock() = Some(sync_ms);
    }

    /// While `declines` is set, this node gives up its leadership, and lets the other members run for election first.
    pub fn decline_leadership(&self, declines: bool) {
        self.shared.election.declines.store(declines, Ordering::Relaxed);
    }

    /// How much longer a proposal can take because of distant members and a slow disk.
    pub fn commit_delay(&self) -> Duration {
        Duration::from_millis(self.shared.timing().commit_delay_ms())
    }

    /// The response of `GET /raft/status`.
    pub fn status(&self) -> api::StatusBody {
        api::StatusBody::new(self)
    }
}

impl Shared {
    fn leads(&self) -> bool {
        let confirmation_ms = self.timing().confirmation_ms();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let confirmed = metrics.millis_since_quorum_ack.is_some_and(|age| age <= confirmation_ms);
        metrics.state == ServerState::Leader
            && metrics.running_state.is_ok()
            && (confirmed || metrics.membership_config.voter_ids().count() == 1)
            && !self.silenced.load(Ordering::Relaxed)
    }

    fn leader(&self) -> Option<NodeId> {
        let leader = self.raft.metrics().borrow().current_leader.and_then(node_id)?;
        let is_current =
            if leader == self.identity.node { self.leads() } else { !self.has_lost_leader() };
        is_current.then_some(leader)
    }

    /// Whether this follower's election timeout has passed. openraft reports the last leader until the term changes.
    fn has_lost_leader(&self) -> bool {
        let timeout_ms = self.timing().election_timeout_ms(true, self.config.election_max_ms);
        self.election.silence_ms() > timeout_ms
            && self.raft.metrics().borrow().state == ServerState::Follower
    }

    /// Records whether a leader is known now, and returns when one last was.
    fn observe_leader(&self) -> Option<Instant> {
        let now = self.leader().map(|_| Instant::now());
        let mut seen = self.leader_seen.lock();
        *seen = now.or(*seen);
        *seen
    }

    fn timing(&self) -> Timing {
        let writes = WriteTimes {
            initial_ms: self.initial_write.as_millis() as u64,
            recent_ms: self.store.recent_write(WRITE_AGE_MAX).as_millis() as u64,
            sync_ms: *self.sync_ms.lock(),
        };
        Timing {
            election_min_ms: self.config.election_min_ms,
            election_max_ms: self.config.election_max_ms,
            network_delay_ms: self.peers.network_delay().as_millis() as u64,
            write_delay_ms: writes.delay_ms(),
        }
    }
}

/// Converts a Raft ID to a node ID.
fn node_id(id: u64) -> Option<NodeId> {
    u16::try_from(id).ok().and_then(NodeId::new)
}
