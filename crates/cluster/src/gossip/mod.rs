//! Failure detection: member liveness, the reachability matrix and the state that each node reports. Gossip carries
//! nothing that must be delivered reliably.
//!
//! **Runs on:** every node. **Invariant:** gossip provides evidence but makes no decisions. Late or wrong information
//! costs latency, never data.
//!
//! Encrypted datagrams carry two kinds of messages. foca's SWIM messages determine whether a node is reachable by any
//! path, including a probe through a third node, and drive [`MemberState`]. Heartbeats, sent to every peer, determine
//! whether a node reaches this one directly. They carry the sender's [`Facts`] and its row of the reachability matrix.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use synapsedb_core::disk::SyncTimes;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use utoipa::OpenApi as _;

use crate::component::{Component, Port};
use crate::identity::Identity;
use crate::peers::PeerAddress;
use crate::tls;

pub mod api;
mod filter;
mod instance;
mod message;
mod roster;
mod swim;
mod task;
#[cfg(test)]
mod tests;

pub use task::Task;

/// The intervals and limits of gossip.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Where datagrams are received (`host:port`); by default `peers.listen` if that is a wildcard address, and
    /// otherwise this node's address in the list of members.
    pub listen: Option<String>,
    /// Time between two heartbeats to every peer.
    pub heartbeat_ms: u64,
    /// The interval between probes, which go to each peer in turn. A peer that does not respond in time is suspected.
    pub probe_period_ms: u64,
    /// The timeout for a direct response to a probe, after which other nodes probe indirectly.
    pub probe_rtt_ms: u64,
    /// Time that a suspected node has to refute before it is declared down.
    pub suspect_to_down_ms: u64,
    /// A node whose heartbeat is younger than this is not shown as suspected and not declared down.
    pub fresh_ms: u64,
    /// The maximum clock skew: a datagram whose timestamp is further in the past or future is dropped.
    pub datagram_age_max_ms: u64,
    /// The maximum size of a SWIM message.
    pub datagram_bytes_max: usize,
    /// The number of datagrams per sender that are tracked for replay detection.
    pub replay_window: usize,
    /// Time between two look-ups of the peers' host names.
    pub resolve_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: None,
            heartbeat_ms: 100,
            probe_period_ms: 200,
            probe_rtt_ms: 80,
            suspect_to_down_ms: 600,
            fresh_ms: 350,
            datagram_age_max_ms: 10_000,
            datagram_bytes_max: 1_400,
            replay_window: 8_192,
            resolve_ms: 10_000,
        }
    }
}

impl Config {
    /// Checks the values without which gossip cannot start.
    ///
    /// # Errors
    /// A value is out of range.
    pub fn check(&self) -> Result<()> {
        for (key, value) in [
            ("heartbeat_ms", self.heartbeat_ms),
            ("probe_rtt_ms", self.probe_rtt_ms),
            ("suspect_to_down_ms", self.suspect_to_down_ms),
            ("datagram_age_max_ms", self.datagram_age_max_ms),
            ("resolve_ms", self.resolve_ms),
        ] {
            ensure!(value > 0, "gossip.{key} must be at least 1");
        }
        ensure!(
            self.probe_rtt_ms < self.probe_period_ms,
            "gossip.probe_rtt_ms = {} must be below gossip.probe_period_ms = {}",
            self.probe_rtt_ms,
            self.probe_period_ms
        );
        ensure!(
            (512..=60_000).contains(&self.datagram_bytes_max),
            "gossip.datagram_bytes_max = {} must be from 512 to 60000",
            self.datagram_bytes_max
        );
        Ok(())
    }

    fn fresh(&self) -> Duration {
        Duration::from_millis(self.fresh_ms)
    }
}

/// The state that a node reports in every heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Facts {
    /// Whether the node's PostgreSQL server accepts connections.
    pub postgres_ready: bool,
    /// Whether the node's clock was set back to before its last commit, so that it should not receive writes.
    pub clock_set_back: bool,
    /// Whether one of the node's disks is nearly full, so that another node should take the writes.
    pub short_of_space: bool,
    /// The node's current fault; set only by [`Handle::report`].
    pub fault: Option<Fault>,
    /// The sync times of its disks; set only by [`Handle::report_disk`].
    #[serde(skip)]
    pub disk: Option<SyncTimes>,
    /// The position that the node has durably applied, per origin.
    pub applied: VersionVector,
    /// The position that the node has received, and can therefore relay, per origin, whether applied or not.
    pub received: VersionVector,
    /// The end of the node's WAL.
    pub wal_lsn: Lsn,
    /// The last local transaction that the node has spooled for its peers.
    pub published_lsn: Lsn,
    /// Bytes of local WAL that have not been read yet and might contain more transactions.
    pub unread_bytes: u64,
    /// The replication lag: the greatest age of the latest probe row of any live member.
    pub lag_ms: u64,
}

impl Facts {
    /// Whether the node's server responds. A server that hangs leaves `postgres_ready` unchanged.
    pub fn server_is_up(&self) -> bool {
        self.postgres_ready && self.fault != Some(Fault::Server)
    }

    /// Whether the node could be the primary.
    pub fn takes_writes(&self) -> bool {
        self.postgres_ready && !self.clock_set_back && self.fault.is_none()
    }
}

/// A failure that an agent has detected on its own node. The numbers are the values sent in heartbeats.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The server has exited or does not respond to queries.
    Server = 1,
    /// A disk write does not complete.
    Disk = 2,
    /// Most routers cannot connect to the server.
    Unreached = 3,
}

impl Fault {
    /// A description of the fault.
    pub fn description(self) -> &'static str {
        match self {
            Self::Server => "its server has exited or does not respond",
            Self::Disk => "its disk is stalled",
            Self::Unreached => "most routers cannot connect to its server",
        }
    }
}

/// What gossip believes of a member.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// It answers, or somebody says so.
    Alive,
    /// It does not answer; it may refute.
    Suspect,
    /// It did not refute in time, or no heartbeat has been received from it.
    Down,
    /// It said goodbye.
    Left,
}

impl MemberState {
    /// The name used in JSON, metrics and logs.
    pub fn word(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "left",
        }
    }
}

/// This node's view of one member.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// The state according to gossip.
    pub state: MemberState,
    /// The member's incarnation; 0 if no heartbeat has been received from it.
    pub incarnation: Incarnation,
    /// Milliseconds since its last heartbeat reached this node; `None` if none ever did.
    pub heartbeat_age_ms: Option<u64>,
    /// The state that the member last reported.
    pub facts: Option<Facts>,
    /// The member's row of the reachability matrix: the age in milliseconds of the last heartbeat that it received from
    /// each node. The ages keep increasing while the member is silent.
    pub hears: BTreeMap<NodeId, u64>,
    /// Milliseconds since `state` last changed.
    pub since_ms: u64,
}

impl MemberView {
    /// The age that the member's last heartbeat from `node` had when the member last reported it.
    pub fn reported_age_ms(&self, node: NodeId) -> Option<u64> {
        Some(self.hears.get(&node)?.saturating_sub(self.heartbeat_age_ms?))
    }
}

/// This node's view of all members, including itself.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// By node.
    pub members: BTreeMap<NodeId, MemberView>,
    /// The value of `gossip.heartbeat_ms` on this node.
    pub heartbeat_ms: u64,
}

/// A limit for the age of heartbeats spans at least this many intervals.
const AGE_LIMIT_INTERVALS: u64 = 5;

impl View {
    /// Extends a fixed limit for the age of heartbeats, if it is too short for the configured interval.
    pub fn age_limit_ms(&self, fixed_ms: u64) -> u64 {
        fixed_ms.max(self.heartbeat_ms.saturating_mul(AGE_LIMIT_INTERVALS))
    }

    /// Whether the node's agent might be running: the node is alive, or only suspected.
    pub fn may_be_running(&self, node: NodeId) -> bool {
        let state = self.members.get(&node).map(|member| member.state);
        matches!(state, Some(MemberState::Alive | MemberState::Suspect))
    }
}

/// The state shared by the handle and the task.
struct Shared {
    roster: Mutex<roster::Roster>,
    views: watch::Sender<Arc<View>>,
    /// Signals a change that peers should learn of immediately.
    news: Notify,
    addresses: watch::Sender<BTreeMap<NodeId, String>>,
    network_delay: Mutex<Duration>,
    me: NodeId,
}

impl Shared {
    fn with_roster<T>(&self, work: impl FnOnce(&mut roster::Roster) -> T) -> T {
        work(&mut self.roster.lock())
    }
}

/// Reads the view and publishes this node's facts.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
    /// The facts of an additional database, which replace those in the heartbeats.
    database: Option<Arc<Mutex<DatabaseFacts>>>,
}

type DatabaseFacts = BTreeMap<NodeId, (Incarnation, Facts)>;

/// Binds the socket; nothing is sent before the task runs.
///
/// # Errors
/// A setting is out of range, this node is not among the members, or the address cannot be bound.
pub fn new(
    config: Config,
    identity: Identity,
    addresses: Vec<PeerAddress>,
    tls: &tls::Handle,
) -> Result<Component<Handle>> {
    let (handle, task, metrics) = prepare(config, identity, addresses, tls)?;
    let told = handle.clone();
    Ok(Component::new(handle.clone())
        .with_task("gossip", |stop| task.run(stop))
        .with_metrics(metrics)
        .with_routes(Port::Gossip, api::routes(handle), api::Document::openapi())
        .with_status("gossip", move || told.status()))
}

fn prepare(
    config: Config,
    identity: Identity,
    addresses: Vec<PeerAddress>,
    tls: &tls::Handle,
) -> Result<(Handle, Task, Registry)> {
    config.check()?;
    let me = identity.node;
    let addresses: BTreeMap<_, _> =
        addresses.into_iter().map(|member| (member.node, member.address)).collect();
    let own = addresses.get(&me).with_context(|| {
        format!("node {me} is not in the list of members; add a [[member]] table for it")
    })?;
    let listen = config.listen.as_ref().unwrap_or(own);
    let socket = UdpSocket::bind(listen).with_context(|| {
        format!("could not bind the gossip socket to {listen} (gossip.listen); check whether the address is in use")
    })?;
    socket.set_nonblocking(true)?;
    // A busy machine must not lose heartbeats that have already arrived; the system may grant less.
    let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);

    let others = addresses.keys().copied().filter(|&node| node != me).collect();
    let roster =
        roster::Roster::new(me, identity.incarnation, others, config.heartbeat_ms, Instant::now());
    let first = Arc::new(roster.view(Instant::now()));
    let shared = Arc::new(Shared {
        roster: Mutex::new(roster),
        views: watch::Sender::new(first),
        news: Notify::new(),
        addresses: watch::Sender::new(addresses),
        network_delay: Mutex::default(),
        me,
    });
    let (cipher, mut metrics) = (tls.gossip_cipher(), Registry::default());
    let task = Task::new(config, identity, socket, cipher, Arc::clone(&shared), &mut metrics);
    Ok((Handle { shared, database: None }, task, metrics))
}

/// The size of the kernel's receive buffer.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

impl Handle {
    /// A handle whose [`Handle::view`] has the facts of one additional database. Heartbeats do not carry them.
    pub(crate) fn of_database(&self) -> Self {
        Self { shared: self.shared.clone(), database: Some(Arc::default()) }
    }

    /// Records what an incarnation of a member has reported about this handle's additional database.
    pub fn learn(&self, node: NodeId, incarnation: Incarnation, facts: Facts) {
        if let Some(database) = &self.database {
            database.lock().insert(node, (incarnation, facts));
        }
    }

    /// Sets the state that subsequent heartbeats report. A change of `postgres_ready` is sent immediately.
    pub fn publish(&self, facts: Facts) {
        if self.database.is_some() {
            return self.learn(self.shared.me, Incarnation(0), facts);
        }
        if self.shared.with_roster(|roster| roster.publish(facts)) {
            self.shared.news.notify_one();
        }
    }

    /// Immediately notifies peers that a fault has occurred or cleared.
    pub fn report(&self, fault: Fault, is_there: bool) {
        if self.shared.with_roster(|roster| roster.report(fault, is_there)) {
            self.shared.news.notify_one();
        }
    }

    /// Sets the sync times and [`Fault::Disk`] together. Agents below protocol level 5 drop heartbeats with sync times.
    pub fn report_disk(&self, times: Option<SyncTimes>, has_failed: bool) {
        if self.shared.with_roster(|roster| roster.report_disk(times, has_failed)) {
            self.shared.news.notify_one();
        }
    }

    /// Extends the timeouts of probes; see [`crate::peers::Handle::network_delay`].
    pub(crate) fn set_network_delay(&self, delay: Duration) {
        *self.shared.network_delay.lock() = delay;
    }

    /// Replaces the set of members.
    pub fn set_members(&self, members: &BTreeMap<NodeId, String>) {
        let changed = self.shared.addresses.send_if_modified(|addresses| {
            let changed = addresses != members;
            if changed {
                addresses.clone_from(members);
            }
            changed
        });
        if changed {
            let others = members.keys().copied().filter(|&node| node != self.shared.me).collect();
            self.shared.with_roster(|roster| roster.set_others(&others, Instant::now()));
            self.shared.news.notify_one();
        }
    }

    /// Subscribes to the view, which is updated at every state change and every heartbeat interval.
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.shared.views.subscribe()
    }

    /// The current view.
    pub fn view(&self) -> Arc<View> {
        let mut view = self.shared.with_roster(|roster| roster.view(Instant::now()));
        if let Some(database) = &self.database {
            let database = database.lock();
            for (node, member) in &mut view.members {
                let known = database.get(node).filter(|(incarnation, _)| {
                    *node == self.shared.me || *incarnation == member.incarnation
                });
                member.facts = match (member.facts.take(), known) {
                    (Some(main), Some((_, facts))) => {
                        Some(Facts { fault: main.fault, disk: main.disk, ..facts.clone() })
                    }
                    (main, _) => main.filter(|main| !main.server_is_up()).map(|_| Facts::default()),
                };
            }
        }
        Arc::new(view)
    }
}
