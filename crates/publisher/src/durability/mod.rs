//! Durability classes: what a local commit waits for before it is acknowledged to the client.
//!
//! **Runs on:** every node, for the commits of its own server. **Invariant:** a commit is reported to the server as
//! safe only when enough members have it on disk (`quorum`) or have made it visible to readers (`applied`). Any
//! suspension of this rule is reported in the log, the status, the metrics and `synapsedb.durability()`.
//!
//! The publisher's replication connection is the server's synchronous standby. The positions that it reports as flushed
//! and applied release the sessions that wait with `synchronous_commit = on` and `remote_apply`. The [`gate`] computes
//! these positions from the acknowledgments that the peers return on their spool streams. The [`monitor`] configures
//! the server ([`settings`]) and observes the waiting sessions.

pub mod api;
pub(crate) mod gate;
pub mod interrupted;
mod metrics;
pub mod monitor;
pub mod settings;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use synapsedb_core::deadlock::CommitQuorum;
use synapsedb_core::durability::{
    Class, Members, OnLostQuorum, Quorum, is_outside_quorum, needed, reached,
};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_replica::config::DurabilityConfig;
use synapsedb_replica::this_node::ThisNode;
use tokio::sync::Notify;

use self::api::{DurabilityBody, DurabilityMemberBody};

/// How long immediate acknowledgments are requested after a waiting session was seen.
const HURRY_MS: u64 = 10_000;

/// How long immediate acknowledgments are requested after a commit whose class is unknown. It may be one of the agent's
/// own commits, which do not wait.
const DEFAULT_CLASS_HURRY_MS: u64 = 1_000;

/// Acknowledgments of class `quorum` that take longer than this could be mistaken for a wait of class `applied`. It is
/// less than the time for which the deadlock detector observes a wait.
const DURABLE_WAIT_MAX_MS: u64 = 100;

/// A peer's positions in this node's stream, as commit LSNs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ack {
    /// The last commit that is durable on the peer's disk.
    pub(crate) durable: Lsn,
    /// The last commit that is visible to the peer's readers.
    pub(crate) visible: Lsn,
}

/// The acknowledgments on a peer's newest stream.
#[derive(Clone, Copy, Debug)]
struct Peer {
    stream: u64,
    incarnation: Incarnation,
    connected: bool,
    ack: Ack,
    /// When the peer acknowledged its durable position.
    acknowledged: Instant,
}

/// The gate's most recent decision.
#[derive(Clone, Copy, Debug, Default)]
struct GateStatus {
    durable: Quorum,
    visible: Quorum,
    durable_waiting_ms: Option<u64>,
    visible_waiting_ms: Option<u64>,
    /// The newest commit that was spooled.
    newest: Lsn,
    /// The positions that were reported as flushed and as applied.
    flush: Lsn,
    apply: Lsn,
}

/// The state that the gate, the peers' streams and the monitor share.
pub struct Durability {
    node: Arc<ThisNode>,
    pub(crate) metrics: metrics::Metrics,
    started: Instant,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    streams: AtomicU64,
    changed: Notify,
    view: Mutex<GateStatus>,
    /// No session waits for a commit before this position.
    unwaited: AtomicU64,
    /// Commits before this position no longer wait in class `applied`.
    applied_floor: AtomicU64,
    /// Until when sessions are assumed to be waiting for other nodes, in milliseconds since `started`.
    hurry_until_ms: AtomicU64,
    /// Until when endpoint commits that wait for a quorum are expected, in milliseconds since `started`.
    quorum_until_ms: AtomicU64,
    /// Until when commits are expected whose class is unknown or `applied`, in milliseconds since `started`.
    any_class_until_ms: AtomicU64,
    /// Until when commits of the default class are expected, in milliseconds since `started`.
    default_class_until_ms: AtomicU64,
    /// Whether the server has no synchronous standby, because this node is the only member.
    is_standby_omitted: AtomicBool,
    /// The number of waiting sessions.
    waiting: AtomicU64,
    /// Why the server does not enforce the class.
    not_in_force: Mutex<Option<String>>,
    /// Whether the last attempt to make the server wait for other members has failed.
    has_failed_to_enforce: AtomicBool,
}

impl Durability {
    /// Creates the state and registers its metrics. No class is enforced until the publisher runs.
    pub fn new(node: Arc<ThisNode>, registry: &mut prometheus_client::registry::Registry) -> Self {
        let starting = "the local WAL is not being read yet".to_owned();
        Self {
            metrics: metrics::Metrics::register(registry, node.config.durability.class),
            node,
            started: Instant::now(),
            peers: Mutex::default(),
            streams: AtomicU64::new(0),
            changed: Notify::new(),
            view: Mutex::default(),
            unwaited: AtomicU64::new(0),
            applied_floor: AtomicU64::new(0),
            hurry_until_ms: AtomicU64::new(0),
            quorum_until_ms: AtomicU64::new(0),
            any_class_until_ms: AtomicU64::new(0),
            default_class_until_ms: AtomicU64::new(0),
            is_standby_omitted: AtomicBool::new(false),
            waiting: AtomicU64::new(0),
            not_in_force: Mutex::new(Some(starting)),
            has_failed_to_enforce: AtomicBool::new(false),
        }
    }

    fn config(&self) -> &DurabilityConfig {
        &self.node.config.durability
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Waits until the gate's inputs may have changed. Cancel safe, for one waiter.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Registers a peer's stream of this node's transactions. The peer counts as connected until the result is dropped.
    pub(crate) fn connect(&self, peer: NodeId, incarnation: Incarnation) -> AckStream<'_> {
        let stream = self.streams.fetch_add(1, Ordering::Relaxed) + 1;
        let (ack, acknowledged) = (Ack::default(), Instant::now());
        let known = Peer { stream, incarnation, connected: true, ack, acknowledged };
        self.peers.lock().insert(peer, known);
        AckStream { durability: self, peer, stream }
    }

    /// The strongest class that a commit waits for, so that spools are synced and progress is reported immediately.
    pub(crate) fn hurry(&self) -> Class {
        let now_ms = self.now_ms();
        let holds = |until_ms: &AtomicU64| now_ms < until_ms.load(Ordering::Relaxed);
        // The server does not show for which class a session waits; only the endpoints' markers do.
        let is_quorum_only = holds(&self.quorum_until_ms) && !holds(&self.any_class_until_ms);
        if self.is_standby_omitted.load(Ordering::Relaxed) {
            Class::Local
        } else if holds(&self.hurry_until_ms) && !is_quorum_only {
            Class::Applied
        } else if holds(&self.quorum_until_ms) {
            self.endpoint_class().max(Class::Quorum)
        } else if holds(&self.default_class_until_ms) {
            self.config().class
        } else {
            Class::Local
        }
    }

    /// The publisher has read a local commit, whose session presumably has the default class.
    pub(crate) fn expect_default_class(&self) {
        let until_ms = self.now_ms() + DEFAULT_CLASS_HURRY_MS;
        self.default_class_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// The publisher has read an endpoint commit whose session may wait for other members.
    pub fn expect_waiting(&self) {
        self.quorum_until_ms.store(self.now_ms() + HURRY_MS, Ordering::Relaxed);
    }

    /// The publisher has read a commit whose session may wait for any class.
    pub(crate) fn expect_any_class(&self) {
        self.any_class_until_ms.store(self.now_ms() + HURRY_MS, Ordering::Relaxed);
    }

    /// Whether the commit of a session that has just stopped waiting at `lsn` has reached its quorum. The wait can also
    /// have been canceled.
    pub fn is_confirmed(&self, lsn: Lsn) -> bool {
        self.view.lock().flush >= lsn
    }

    /// The default class at the write and split endpoints.
    pub fn endpoint_class(&self) -> Class {
        self.config().class_at_endpoints()
    }

    /// Whether endpoint commits wait for other members by default.
    pub fn promises_quorum(&self) -> bool {
        self.endpoint_class() > Class::Local && !self.members().is_alone
    }

    /// Whether the server needs its synchronous standby. The default commits of the only member would wait for nothing
    /// but its agent. Unlike a change of `synchronous_commit`, naming the standby also affects running statements.
    fn needs_standby(&self) -> bool {
        self.endpoint_class() == Class::Local
            || !self.node.raft.has_current_state()
            || !self.members().is_alone
    }

    /// Makes commits wait before the stream has started, which takes until a majority responds. The slot must exist.
    pub(crate) async fn enforce_before_publishing(&self) {
        if self.config().class > Class::Local
            && !self.members().is_alone
            && let Ok(client) = self.node.shared_sql().await
        {
            // The monitor repeats this, and reports a failure.
            let _ = settings::put_in_force(&client, self.config().class, true).await;
        }
    }

    fn members(&self) -> Members {
        let (node, config) = (&self.node, self.config());
        let (state, needed) = (node.raft.unprojected_state(), usize::from(config.members));
        Members::of(&state, node.identity.node, node.peers.others(), needed, config.on_lost_quorum)
    }

    /// The members' acknowledgements, and the number of connected members, this one included.
    fn acks(&self, members: &Members) -> (Vec<Ack>, usize) {
        let known = self.peers.lock();
        let counted = members.peers.iter().filter_map(|(node, incarnation)| {
            known.get(node).filter(|peer| incarnation.is_none_or(|life| life == peer.incarnation))
        });
        let counted: Vec<&Peer> = counted.collect();
        let connected = counted.iter().filter(|peer| peer.connected).count() + 1;
        (counted.iter().map(|peer| peer.ack).collect(), connected)
    }

    /// Whether commits wait for a quorum that other peers have been completing before `node`. `node` may then receive
    /// transactions in batches; if another peer stalls, `node` overtakes that peer and joins the quorum.
    pub(crate) fn is_outside_quorum(&self, node: NodeId) -> bool {
        if self.hurry() != Class::Quorum {
            return false;
        }
        let (members, known) = (self.members(), self.peers.lock());
        let progress = |peer: &Peer| (peer.ack.durable, Reverse(peer.acknowledged));
        let own = known.get(&node).map(progress);
        let others = members.peers.keys().filter_map(|other| known.get(other));
        let connected = others.filter(|other| other.connected).map(|other| Some(progress(other)));
        is_outside_quorum(&own, connected, members.needed)
    }

    /// The connected peers that commits of class `applied` wait for. The server does not show the class of a waiting
    /// commit, so this is `None` unless commits of class `quorum` complete promptly.
    pub fn commit_quorum(&self) -> Option<CommitQuorum> {
        let view = *self.view.lock();
        if view.apply >= view.flush || view.durable_waiting_ms > Some(DURABLE_WAIT_MAX_MS) {
            return None;
        }
        let members = self.members();
        let (acks, _) = self.acks(&members);
        let position = reached(acks.iter().map(|ack| ack.visible), members.needed)?;
        let ahead = acks.iter().filter(|ack| ack.visible > position).count();
        let known = self.peers.lock();
        let is_behind = |node: &NodeId| {
            known.get(node).is_some_and(|peer| peer.connected && peer.ack.visible <= position)
        };
        let peers = members.peers.into_keys().filter(is_behind).collect();
        Some(CommitQuorum { peers, needed: members.needed.saturating_sub(1 + ahead) })
    }

    /// The position up to which a majority of the voters has this node's transactions on disk.
    pub(crate) fn majority_position(&self) -> Lsn {
        let (state, known) = (self.node.raft.state(), self.peers.lock());
        let acknowledged = known.iter().filter_map(|(node, peer)| {
            (state.active(*node)?.incarnation == peer.incarnation).then_some(peer.ack.durable)
        });
        reached(acknowledged, needed(state.active_nodes().count(), 0)).unwrap_or_default()
    }

    /// Whether a majority of the voters has this node's transaction at `lsn` on disk.
    pub fn has_majority(&self, lsn: Lsn) -> bool {
        self.node.raft.state().active_nodes().count() == 1 || lsn <= self.majority_position()
    }

    /// Whether a commit that waits for other members is never released before a majority has it.
    pub fn always_awaits_majority(&self, state: &ClusterState) -> bool {
        let (config, voters) = (self.config(), state.active_nodes().count());
        // Only a primary with a term asks, and a cluster that has had a term blocks by default.
        config.on_lost_quorum != Some(OnLostQuorum::Degrade)
            && !matches!(self.view.lock().durable, Quorum::Degraded(_))
            && needed(voters, usize::from(config.members)) > voters / 2
            && !self.has_failed_to_enforce.load(Ordering::Relaxed)
    }

    /// Why the class is not enforced, if it is not. Class `local` and a single member need no enforcement.
    pub fn not_in_force(&self) -> Option<String> {
        let reason = self.not_in_force.lock().clone()?;
        let class = self.endpoint_class();
        self.promises_quorum()
            .then(|| format!("durability class {} is not in force: {reason}", name(class)))
    }

    /// The status.
    pub fn status(&self) -> DurabilityBody {
        let members = self.members();
        let (_, connected) = self.acks(&members);
        let view = *self.view.lock();
        let (state, since_ms) = self.state(&view);
        let known = self.peers.lock();
        let body = |node: &NodeId| {
            let peer = known.get(node);
            let ack = peer.map(|peer| peer.ack).unwrap_or_default();
            DurabilityMemberBody {
                node: node.get(),
                connected: peer.is_some_and(|peer| peer.connected),
                acknowledged: ack.durable >= view.newest,
                durable_lsn: ack.durable.to_string(),
                visible_lsn: ack.visible.to_string(),
            }
        };
        let peers: Vec<_> = members.peers.keys().map(body).collect();
        let reason = self.not_in_force.lock().clone();
        // The server requires a standby that is not running yet, and that would lack a quorum if it were.
        let unserved = self.config().class > Class::Local && reason.is_some();
        let state = if unserved && connected < members.needed { "lost" } else { state };
        let waiting_ms = match self.config().class {
            Class::Local | Class::Quorum => view.durable_waiting_ms,
            Class::Applied => view.visible_waiting_ms.max(view.durable_waiting_ms),
        };
        DurabilityBody {
            class: name(self.config().class),
            endpoint_class: name(self.endpoint_class()),
            in_force: reason.is_none(),
            reason,
            state,
            since_ms: since_ms.map(|since| self.now_ms().saturating_sub(since)),
            on_lost_quorum: match members.on_lost {
                OnLostQuorum::Block => "block",
                OnLostQuorum::Degrade => "degrade",
            },
            members_needed: members.needed,
            members_connected: connected,
            members_acknowledged: 1 + peers.iter().filter(|peer| peer.acknowledged).count(),
            waiting_sessions: self.waiting.load(Ordering::Relaxed),
            oldest_unacknowledged_ms: waiting_ms,
            quorum_lsn: view.flush.to_string(),
            applied_lsn: view.apply.to_string(),
            members: peers,
        }
    }

    /// The state in one word, and since when, in milliseconds since the start.
    fn state(&self, view: &GateStatus) -> (&'static str, Option<u64>) {
        let quorum = match (self.config().class, view.durable) {
            (Class::Applied, Quorum::Met) => view.visible,
            (_, durable) => durable,
        };
        match quorum {
            Quorum::Met => ("met", None),
            Quorum::Lost(since) => ("lost", Some(since)),
            Quorum::Degraded(since) => ("degraded", Some(since)),
        }
    }
}

/// A peer's stream of this node's transactions, on which it acknowledges them.
pub(crate) struct AckStream<'a> {
    durability: &'a Durability,
    peer: NodeId,
    stream: u64,
}

impl AckStream<'_> {
    /// Records the peer's acknowledgment.
    pub(crate) fn acknowledged(&self, ack: Ack) {
        self.update(|peer| {
            if ack.durable > peer.ack.durable {
                peer.acknowledged = Instant::now();
            }
            peer.ack = ack;
        });
    }

    fn update(&self, change: impl FnOnce(&mut Peer)) {
        let mut peers = self.durability.peers.lock();
        // Acknowledgments on a superseded stream are ignored.
        if let Some(peer) = peers.get_mut(&self.peer).filter(|peer| peer.stream == self.stream) {
            change(peer);
            self.durability.changed.notify_one();
        }
    }
}

impl Drop for AckStream<'_> {
    fn drop(&mut self) {
        self.update(|peer| peer.connected = false);
    }
}

/// The name of a class in the configuration.
pub(crate) fn name(class: Class) -> &'static str {
    match class {
        Class::Local => "local",
        Class::Quorum => "quorum",
        Class::Applied => "applied",
    }
}
