//! Records the activity of the replication tasks, for status reports and for coordination between the tasks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use synapsedb_core::durability::Class;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use tokio::sync::watch;

use super::clock;

/// Objects that exist only on this node, because logical decoding does not include them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnreplicatedObjects {
    /// Large objects; not all are counted.
    pub large_objects: u64,
    /// Unlogged tables, whose definitions are replicated but whose rows are not.
    pub unlogged_tables: u64,
    /// User databases that are not replicated.
    pub databases: Vec<String>,
}

/// The maximum number of quarantined changes to count.
pub const QUARANTINED_COUNTED_MAX: u64 = 1000;

/// How many consecutive failures of an apply worker are reported in the log and the status.
const REPORTED_FAILURES: u32 = 3;

/// How often decoding must fail at one position before the node stops accepting writes.
const DECODING_ATTEMPTS: u32 = 3;

/// The state of an apply worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LaneState {
    /// The worker has not applied or waited yet.
    #[default]
    Starting,
    /// Transactions are applied as they come.
    Flowing,
    /// The next transaction depends on a transaction of another node that has not been applied here.
    Waiting(NodeId, Lsn),
    /// The next transaction depends on this statement, which runs in the background.
    WaitingForDdl(String),
    /// The next transaction's commit time is this many microseconds too far ahead of the clock here.
    ClockSkew(i64),
    /// The transaction cannot be applied, with the reason; it is retried.
    Blocked(Lsn, String),
}

/// An apply worker's observed lock wait. It is valid `until` that time, while `applied` is unchanged.
pub struct LockWait {
    /// Describes the lock's holder and the remedy.
    pub holder: String,
    /// The worker's applied position when the wait was observed.
    pub applied: Lsn,
    /// When the observation expires.
    pub until: Instant,
}

/// The most recently recorded activity of one origin's apply worker.
#[derive(Default)]
pub struct LaneActivity {
    /// The state of the apply worker.
    pub state: LaneState,
    /// The worker's last observed lock wait.
    pub lock_wait: Option<LockWait>,
    /// The node from which the origin's transactions are fetched.
    pub source: Option<NodeId>,
    /// Why fetching has failed, if it has.
    pub fetch_error: Option<String>,
    /// The transactions that are being applied, with their commit times.
    pub sent: VecDeque<(Lsn, Timestamp)>,
    /// The commit time of the transaction applied last.
    pub(crate) applied_time: Option<Timestamp>,
    /// The time from commit to apply of the last applied transaction, measured across the clocks of both nodes.
    pub delay_ms: Option<u64>,
    /// The strongest class for which commits at the origin may be waiting.
    awaited: Class,
    /// The end of the worker's last wait for the local clock.
    clock_wait_end: Option<Instant>,
    /// How often applying has failed since the last success.
    failures: u32,
}

/// The most recently recorded activity of this node.
#[derive(Default)]
pub struct NodeActivity {
    /// Whether the internal schema, the triggers and the publication exist.
    pub(crate) installed: bool,
    /// Whether the publisher is reading the local WAL.
    pub publishing: bool,
    /// The position up to which the publisher has read.
    pub read: Lsn,
    /// The position up to which the local spool is durable.
    pub confirmed: Lsn,
    /// Why the publisher is not running.
    pub publish_error: Option<String>,
    /// The slot or its WAL is lost, so the remaining commits can never be spooled.
    pub(crate) slot_lost: bool,
    /// The end of the spool at the last decoding error, and the number of errors there.
    decoding_errors: Option<(Lsn, u32)>,
    /// The objects that exist only on this node.
    pub not_replicated: UnreplicatedObjects,
    /// The roles and other global objects that are not synchronized yet, with the reasons.
    pub unsettled: Vec<String>,
    /// Changes that wait in quarantine, at most [`QUARANTINED_COUNTED_MAX`].
    pub quarantined: u64,
    /// The activity of each origin's fetcher and apply worker.
    pub lanes: BTreeMap<NodeId, LaneActivity>,
    pub(crate) probes: BTreeMap<NodeId, (Probe, Instant)>,
}

impl NodeActivity {
    /// The age of the newest probe row from a node.
    pub fn probe_age_ms(&self, node: NodeId) -> Option<u64> {
        let (probe, read_at) = self.probes.get(&node)?;
        Some(probe.age_ms + u64::try_from(read_at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// The commit time of the origin's last applied transaction, from the apply worker or, after a start, the probe
    /// row.
    pub fn applied_time(&self, origin: NodeId) -> Option<Timestamp> {
        let by_lane = self.lanes.get(&origin).and_then(|lane| lane.applied_time);
        let by_probe = self.probes.get(&origin).and_then(|(probe, _)| probe.commit_time);
        by_lane.max(by_probe)
    }
}

/// The newest probe row of a node that arrived here.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// How long ago it was written, by the clocks of writer and reader.
    pub age_ms: u64,
    /// When the writing transaction committed, if the server still knows.
    pub commit_time: Option<Timestamp>,
}

/// Records the activity of the replication tasks.
pub struct ActivityTracker {
    inner: Mutex<NodeActivity>,
    /// The slot exists and the startup safety check has passed, so all later writes are replicated.
    prepared: watch::Sender<bool>,
    /// When this instance of replication started.
    pub started: Instant,
    /// The spool frames that the rebuild of the conflict history has read; 0 once it is complete.
    pub rebuilt_frames: AtomicU64,
}

impl Default for ActivityTracker {
    fn default() -> Self {
        Self {
            inner: Mutex::default(),
            prepared: watch::Sender::new(false),
            started: Instant::now(),
            rebuilt_frames: AtomicU64::new(0),
        }
    }
}

impl ActivityTracker {
    /// Locks the recorded activity. The guard must not be held across an await.
    pub fn lock(&self) -> MutexGuard<'_, NodeActivity> {
        self.inner.lock()
    }

    /// Records that the internal schema, the triggers and the publication exist.
    pub fn installed(&self) {
        self.lock().installed = true;
    }

    /// Whether the internal schema, the triggers and the publication exist.
    pub fn is_installed(&self) -> bool {
        self.lock().installed
    }

    /// Records that the slot exists and the startup safety check has passed.
    pub fn slot_is_there(&self) {
        self.prepared.send_if_modified(|prepared| !std::mem::replace(prepared, true));
    }

    /// Whether the slot exists and the startup safety check has passed.
    pub fn is_prepared(&self) -> bool {
        *self.prepared.borrow()
    }

    /// Follows [`Self::is_prepared`].
    pub fn prepared(&self) -> watch::Receiver<bool> {
        self.prepared.subscribe()
    }

    /// Records the positions of the running publisher.
    pub fn published(&self, read: Lsn, confirmed: Lsn) {
        let mut inner = self.lock();
        (inner.publishing, inner.read, inner.confirmed) = (true, read, confirmed);
        inner.decoding_errors.take_if(|(position, _)| confirmed > *position);
        if inner.decoding_errors.is_none() {
            inner.publish_error = None;
        }
    }

    /// The server could not decode the WAL that follows `position`.
    pub fn decoding_failed(&self, position: Lsn) {
        let mut inner = self.lock();
        let earlier = inner.decoding_errors.filter(|(at, _)| *at == position);
        let count = earlier.map_or(1, |(_, count)| count.saturating_add(1));
        inner.decoding_errors = Some((position, count));
        if count == DECODING_ATTEMPTS {
            tracing::error!(%position, "logical decoding keeps failing, so this node cannot accept writes");
        }
    }

    /// Why later commits of this node cannot reach its peers, if decoding keeps failing at one position.
    pub fn decoding_failure(&self) -> Option<String> {
        let inner = self.lock();
        let (position, _) =
            inner.decoding_errors.filter(|(_, count)| *count >= DECODING_ATTEMPTS)?;
        Some(format!(
            "the server cannot decode its WAL after {position}: {}. The peers have not received this node's later \
             commits. Fix the cause, or re-seed this node (synapsedb node reseed)",
            inner.publish_error.as_deref().unwrap_or_default()
        ))
    }

    /// The objects that exist only on this node.
    pub fn not_replicated(&self) -> UnreplicatedObjects {
        self.lock().not_replicated.clone()
    }

    /// Records the global objects that are not synchronized yet.
    pub fn set_unsettled(&self, unsettled: Vec<String>) {
        self.lock().unsettled = unsettled;
    }

    /// Records the objects that exist only on this node.
    pub fn set_not_replicated(&self, found: UnreplicatedObjects) {
        self.lock().not_replicated = found;
    }

    /// Records the number of quarantined changes.
    pub fn set_quarantined(&self, count: u64) {
        self.lock().quarantined = count;
    }

    /// Records that the slot or its WAL is lost.
    pub fn slot_is_lost(&self) {
        self.lock().slot_lost = true;
    }

    /// Whether the slot or its WAL is lost.
    pub fn has_lost_slot(&self) -> bool {
        self.lock().slot_lost
    }

    /// Whether the publisher is reading the local WAL.
    pub fn is_publishing(&self) -> bool {
        self.lock().publishing
    }

    /// Records that the publisher has failed, and logs the error if it is new.
    pub fn publish_failed(&self, error: &anyhow::Error) {
        let text = format!("{error:#}");
        let mut inner = self.lock();
        inner.publishing = false;
        if inner.publish_error.as_ref() != Some(&text) {
            tracing::warn!("could not read the local WAL: {text}");
        }
        inner.publish_error = Some(text);
    }

    /// Records that the publisher is waiting, which is not an error.
    pub(crate) fn publisher_waits(&self, text: &str) {
        let mut inner = self.lock();
        inner.publishing = false;
        if inner.publish_error.as_deref() != Some(text) {
            tracing::info!("the local WAL is not being read yet: {text}");
        }
        inner.publish_error = Some(text.to_owned());
    }

    /// Records that the transactions of `origin` are being fetched from `source`.
    pub fn fetching(&self, origin: NodeId, source: NodeId) {
        let mut inner = self.lock();
        let lane = inner.lanes.entry(origin).or_default();
        (lane.source, lane.fetch_error) = (Some(source), None);
    }

    /// Records that fetching has failed, and logs the error if it is new.
    pub fn fetch_failed(&self, origin: NodeId, source: NodeId, error: &anyhow::Error) {
        let text = format!("from node {source}: {error:#}");
        let mut inner = self.lock();
        let lane = inner.lanes.entry(origin).or_default();
        if lane.fetch_error.as_ref() != Some(&text) {
            tracing::info!(%origin, "could not receive transactions {text}");
        }
        (lane.source, lane.fetch_error) = (None, Some(text));
    }

    fn set(&self, origin: NodeId, state: LaneState) -> bool {
        let mut inner = self.lock();
        let lane = inner.lanes.entry(origin).or_default();
        let changed = lane.state != state;
        if changed {
            lane.state = state;
        }
        changed
    }

    /// Records that an apply worker waits for a statement that runs in the background.
    pub fn waiting_for_ddl(&self, origin: NodeId, statement: &str) {
        self.set(origin, LaneState::WaitingForDdl(statement.to_owned()));
    }

    /// Records that an apply worker is no longer waiting.
    pub fn flowing(&self, origin: NodeId) {
        // A worker remains blocked until its transaction has been applied.
        let mut inner = self.lock();
        let lane = inner.lanes.entry(origin).or_default();
        if !matches!(lane.state, LaneState::Blocked(..) | LaneState::Flowing) {
            lane.state = LaneState::Flowing;
        }
    }

    /// Records that an apply worker has committed through `lsn`, which clears its failures.
    pub fn applied(&self, origin: NodeId, lsn: Lsn) {
        let mut inner = self.lock();
        let lane = inner.lanes.entry(origin).or_default();
        if lane.state != LaneState::Flowing {
            lane.state = LaneState::Flowing;
        }
        lane.failures = 0;
        let mut last = None;
        while let Some((_, time)) = lane.sent.front().filter(|(sent, _)| *sent <= lsn) {
            last = Some(*time);
            lane.sent.pop_front();
        }
        if let Some(time) = last {
            let us = u64::try_from(clock::now().us_since(time)).unwrap_or(0);
            (lane.applied_time, lane.delay_ms) = (last, Some(us.div_ceil(1000)));
        }
    }

    /// Records that a transaction, or the last one of a run, was sent to the server.
    pub fn sent(&self, origin: NodeId, lsn: Lsn, time: Timestamp) {
        self.lock().lanes.entry(origin).or_default().sent.push_back((lsn, time));
    }

    /// Records the start of an apply worker. The transactions that an earlier session had in flight were applied or
    /// will be sent again.
    pub fn lane_starts(&self, origin: NodeId) {
        self.lock().lanes.entry(origin).or_default().sent.clear();
    }

    /// Records the class for which commits at the origin have recently waited.
    pub fn set_awaited(&self, origin: NodeId, class: Class) {
        self.lock().lanes.entry(origin).or_default().awaited = class;
    }

    /// The strongest class for which commits at the origin may be waiting.
    pub fn awaited(&self, origin: NodeId) -> Class {
        self.lock().lanes.get(&origin).map_or(Class::Local, |lane| lane.awaited)
    }

    /// Records an apply failure that is usually transient. It is reported only if it persists.
    pub fn apply_failed(&self, origin: NodeId, lsn: Lsn, reason: &str) {
        let failures = {
            let mut inner = self.lock();
            let lane = inner.lanes.entry(origin).or_default();
            lane.failures = lane.failures.saturating_add(1);
            lane.failures
        };
        if failures >= REPORTED_FAILURES
            && self.set(origin, LaneState::Blocked(lsn, reason.to_owned()))
        {
            tracing::warn!(%origin, %lsn, "could not apply transactions {failures} times in a row, retrying: {reason}");
        }
    }

    /// The position up to which the local WAL has been read.
    pub fn read(&self) -> Lsn {
        self.lock().read
    }

    /// Records that an apply worker waits for the transaction `lsn` of node `cause`.
    pub fn waiting_for(&self, origin: NodeId, cause: NodeId, lsn: Lsn) {
        self.set(origin, LaneState::Waiting(cause, lsn));
    }

    /// Records that an apply worker waits until `end`, because the local clock has not reached the next commit time.
    pub fn waiting_for_clock(&self, origin: NodeId, end: Instant) {
        self.lock().lanes.entry(origin).or_default().clock_wait_end = Some(end);
    }

    /// Whether an apply worker has waited for the local clock within the last `period`.
    pub fn has_waited_for_clock(&self, origin: NodeId, period: Duration) -> bool {
        let end = self.lock().lanes.get(&origin).and_then(|lane| lane.clock_wait_end);
        end.is_some_and(|end| end + period > Instant::now())
    }

    /// Records that the next commit time of `origin` is `us` microseconds too far ahead, and logs that once.
    pub fn clock_skew(&self, origin: NodeId, us: i64) {
        let known = matches!(
            self.lock().lanes.get(&origin).map(|lane| &lane.state),
            Some(LaneState::ClockSkew(_))
        );
        self.set(origin, LaneState::ClockSkew(us));
        if !known {
            tracing::error!(%origin, "the origin's commit timestamps are {} ms ahead of the local clock: \
                one of the two clocks is wrong. The origin's transactions are delayed; synchronize the clocks \
                with NTP", us / 1000);
        }
    }

    /// Records that a transaction cannot be applied, and logs the reason if it is new.
    pub fn blocked(&self, origin: NodeId, lsn: Lsn, reason: &str) {
        if self.set(origin, LaneState::Blocked(lsn, reason.to_owned())) {
            tracing::error!(%origin, %lsn, "could not apply the transaction; replication from its origin is \
                blocked: {reason}");
        }
    }

    /// Records the newest probe row of each node.
    pub fn probes(&self, probes: BTreeMap<NodeId, Probe>) {
        let now = Instant::now();
        self.lock().probes = probes.into_iter().map(|(node, probe)| (node, (probe, now))).collect();
    }
}
