//! The unfinished global transactions of this node, each with its [`Branch`] state machine.
//!
//! A branch is dropped as soon as its transaction has committed or rolled back here. From then on, the table
//! `synapsedb.global_commit` prevents a second vote and a second application.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_cluster::transaction_service::{BranchActivity, BranchReport, CommitFailure};
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::branch::{Context, CopyAction, Effect, Event};
use synapsedb_core::two_phase::{Branch, DecisionLog, Gid, Status, Vote};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::read_leases::ReadLeases;
use crate::this_node::ThisNode;

/// How long after its last global transaction a node still avoids batching delays.
const IN_USE_MS: u64 = 1000;

/// How long a prepared transaction waits for a node that gossip reports as down.
const DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A copy may take this many times as long as the vote, in addition to the timeout, before a substitute is proposed.
const COPY_TIME_FACTOR: u32 = 3;

/// The state of a branch, as seen by the tasks that wait for it. The channel closes when the branch is dropped.
#[derive(Clone, Debug, Default)]
pub struct BranchState {
    /// This node's vote, with the reason for a refusal.
    pub vote: Option<Result<(), CommitFailure>>,
    /// Whether the transaction has committed here.
    pub is_committed: bool,
}

/// How a prepared transaction is to be finished.
#[derive(Clone, Copy, Debug)]
pub enum Finish {
    /// Commit it with this timestamp, and publish it.
    Publish(Timestamp),
    /// Roll it back.
    RollBack,
}

/// Controls a vote that is running.
#[derive(Clone, Default)]
pub struct VoteControl {
    /// Cancels the vote.
    pub cancel: CancellationToken,
    progress: Arc<AtomicU64>,
}

impl VoteControl {
    /// Records progress, which defers the timeout.
    pub fn advance(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// A counter that rises while the vote makes progress.
    pub fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }
}

struct Entry {
    branch: Branch,
    /// `None` before the first event, and after a refusal.
    activity: Option<BranchActivity>,
    state: watch::Sender<BranchState>,
    control: VoteControl,
    /// The process ID of the apply worker that has claimed the transaction.
    worker: Option<u32>,
    refusal: Option<CommitFailure>,
    /// Whether the coordinator, on this node, has abandoned the transaction without proposing a commit.
    is_abandoned: bool,
    is_substitute: bool,
    created: Instant,
    vote_time: Duration,
    /// When the current timeout period started, and the vote's progress and the number of publishers at that time.
    period: (Instant, u64, usize),
}

impl Default for Entry {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            branch: Branch::default(),
            activity: None,
            state: watch::Sender::default(),
            control: VoteControl::default(),
            worker: None,
            refusal: None,
            is_abandoned: false,
            is_substitute: false,
            created: now,
            vote_time: Duration::ZERO,
            period: (now, 0, 0),
        }
    }
}

/// See the [module](self).
pub struct Branches {
    node: Arc<ThisNode>,
    decisions: watch::Receiver<DecisionLog>,
    entries: Mutex<BTreeMap<Gid, Entry>>,
    /// The statements that are due. Each branch has at most one.
    due: Mutex<Vec<(Gid, Finish)>>,
    /// Notified when a branch is created or a statement becomes due.
    pub changed: Notify,
    /// Notified when [`Self::backends`] may have grown.
    pub writing: Notify,
    /// The committed transactions whose prepared state was rolled back here, and that are not applied yet.
    released: watch::Sender<BTreeSet<Gid>>,
    /// The transactions that this node has committed for publishing and not decoded yet, by transaction ID.
    published: Mutex<BTreeMap<u32, (Gid, Timestamp)>>,
    last_use_ms: AtomicU64,
    /// How many transactions of other nodes this node has started to commit as a substitute publisher.
    substitutions: AtomicU64,
    /// The granted read leases. A vote waits until they have ended.
    pub read_leases: ReadLeases,
}

impl Branches {
    pub(crate) fn new(node: Arc<ThisNode>) -> Self {
        Self {
            decisions: node.raft.decisions(),
            node,
            entries: Mutex::default(),
            due: Mutex::default(),
            changed: Notify::new(),
            writing: Notify::new(),
            released: watch::Sender::default(),
            published: Mutex::default(),
            last_use_ms: AtomicU64::new(0),
            substitutions: AtomicU64::new(0),
            read_leases: ReadLeases::default(),
        }
    }

    /// Whether a global transaction is unfinished here, or was a moment ago.
    pub fn are_in_use(&self) -> bool {
        let last_ms = self.last_use_ms.load(Ordering::Relaxed);
        last_ms != 0 && lease_clock_ms() < last_ms + IN_USE_MS
    }

    /// Whether no global transaction has a branch.
    pub fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// How often this node has committed as a substitute publisher; `None` while it is doing so.
    pub fn substitutions(&self) -> Option<u64> {
        let entries = self.entries.lock();
        let is_settled = entries.values().all(|entry| !entry.is_substitute);
        is_settled.then(|| self.substitutions.load(Ordering::Relaxed))
    }

    /// Whether the transaction has a branch.
    pub fn contains(&self, gid: &Gid) -> bool {
        self.entries.lock().contains_key(gid)
    }

    /// The current activity of each branch that has one.
    pub fn reports(&self) -> Vec<BranchReport> {
        let report = |(gid, entry): (&Gid, &Entry)| {
            Some(BranchReport { gid: gid.clone(), activity: entry.activity.clone()? })
        };
        self.entries.lock().iter().filter_map(report).collect()
    }

    /// Handles a vote request, which also shows that the coordinator is alive. Returns true if a vote must start.
    pub fn request_vote(&self, gid: &Gid) -> (bool, VoteControl, watch::Receiver<BranchState>) {
        self.with_entry(gid, |entry| {
            let is_started = self.step(gid, entry, Event::VoteRequested);
            if matches!(entry.activity, Some(BranchActivity::Prepared)) {
                entry.period.0 = Instant::now();
            }
            (is_started, entry.control.clone(), entry.state.subscribe())
        })
    }

    /// Records what a running vote is doing, and returns what it was doing before.
    pub fn set_activity(&self, gid: &Gid, activity: BranchActivity) -> Option<BranchActivity> {
        let before = self.entries.lock().get_mut(gid)?.activity.replace(activity);
        self.writing.notify_one();
        before
    }

    /// The votes and apply workers that are writing a transaction, by process ID.
    pub fn backends(&self) -> BTreeMap<i64, Gid> {
        let backend = |(gid, entry): (&Gid, &Entry)| match entry.activity {
            Some(BranchActivity::Voting { pid }) => Some((pid?.into(), gid.clone())),
            _ => Some((entry.worker?.into(), gid.clone())),
        };
        self.entries.lock().iter().filter_map(backend).collect()
    }

    /// Records that the transaction is prepared here, and starts a new timeout period.
    pub fn prepared(&self, gid: &Gid) -> watch::Receiver<BranchState> {
        self.with_entry(gid, |entry| {
            if !matches!(entry.activity, Some(BranchActivity::Finishing)) {
                entry.activity = Some(BranchActivity::Prepared);
            }
            (entry.vote_time, entry.period.0) = (entry.created.elapsed(), Instant::now());
            self.step(gid, entry, Event::Prepared);
            entry.state.subscribe()
        })
    }

    /// Starts a new timeout period, because the coordinator on this node is still at work.
    pub fn keep_alive(&self, gid: &Gid) {
        self.with_entry(gid, |entry| entry.period.0 = Instant::now());
    }

    /// Records that the vote has ended without preparing the transaction.
    pub fn refused(&self, gid: &Gid, refusal: CommitFailure) {
        self.with_entry(gid, |entry| {
            (entry.activity, entry.refusal, entry.period.0) = (None, Some(refusal), Instant::now());
            self.step(gid, entry, Event::VoteFailed);
        });
    }

    /// Rolls back a transaction whose coordinator, on this node, knows that it cannot commit. This needs no majority.
    pub fn abandon(&self, gid: &Gid) {
        self.with_entry(gid, |entry| {
            entry.is_abandoned = true;
            self.step(gid, entry, Event::LogChanged);
        });
    }

    /// Reports that the vote or the apply worker of a transaction waits for a lock that the conflicting transaction
    /// `rival` holds.
    pub fn blocked_by(&self, gid: &Gid, rival: &Gid) {
        self.with_entry(gid, |entry| self.step(gid, entry, Event::BlockedBy(rival)));
    }

    /// Drops the branch of a transaction that is no longer prepared here.
    pub fn finished(&self, gid: &Gid, is_committed: bool) {
        if let Some(entry) = self.entries.lock().remove(gid) {
            entry.state.send_modify(|state| state.is_committed = is_committed);
        }
        if is_committed {
            self.released.send_if_modified(|released| released.remove(gid));
        }
    }

    /// Acts on changes of the decision log and on timeouts, and returns the statements that have become due.
    pub fn poll(&self) -> Vec<(Gid, Finish)> {
        self.entries.lock().retain(|gid, entry| {
            self.step(gid, entry, Event::LogChanged);
            let has_timed_out = self.has_timed_out(gid, entry);
            if has_timed_out {
                entry.period.0 = Instant::now();
                self.step(gid, entry, Event::Timeout);
            }
            // A refusal is kept only for repeated requests.
            !(entry.branch.is_idle() || has_timed_out && entry.activity.is_none())
        });
        self.released.send_if_modified(|released| {
            let before = released.len();
            released.retain(|gid| self.decisions.borrow().status(gid) != Status::Expired);
            released.len() < before
        });
        std::mem::take(&mut self.due.lock())
    }

    /// Waits until this node holds the locks of every committed transaction that it has voted for, or has applied it.
    /// Until then, the node cannot judge another transaction. The returned channel shows any later release as a change.
    pub async fn await_released(&self) -> watch::Receiver<BTreeSet<Gid>> {
        let mut released = self.released.subscribe();
        drop(released.wait_for(BTreeSet::is_empty).await);
        released
    }

    /// Obtains the exclusive right to commit a transaction whose copy an apply worker has reached.
    pub async fn claim(self: &Arc<Self>, gid: Gid, worker: u32) -> CopyClaim {
        loop {
            let (action, mut state) = self.with_entry(&gid, |entry| {
                let action = entry.branch.offer_copy();
                match action {
                    CopyAction::CancelVote => entry.control.cancel.cancel(),
                    CopyAction::Wait => {}
                    CopyAction::Apply | CopyAction::CommitPrepared | CopyAction::Skip => {
                        entry.activity = Some(BranchActivity::Finishing);
                        entry.worker = Some(worker);
                        self.writing.notify_one();
                    }
                }
                (action, entry.state.subscribe())
            });
            if !matches!(action, CopyAction::CancelVote | CopyAction::Wait) {
                let is_prepared = action == CopyAction::CommitPrepared;
                return CopyClaim { branches: self.clone(), gid, is_prepared, is_committed: false };
            }
            let _ = state.changed().await;
        }
    }

    /// Records the transaction ID under which the publisher will decode a transaction.
    pub fn will_publish(&self, xid: u32, gid: &Gid, time: Timestamp) {
        self.published.lock().insert(xid, (gid.clone(), time));
    }

    /// The GID that [`Self::will_publish`] has recorded.
    pub fn published_as(&self, xid: u32) -> Option<Gid> {
        self.published.lock().get(&xid).map(|(gid, _)| gid.clone())
    }

    /// Records that a published transaction is in the conflict history.
    pub fn decoded(&self, xid: u32) {
        self.published.lock().remove(&xid);
    }

    /// Whether this node has committed a transaction with this timestamp that is not in the conflict history yet.
    pub fn is_undecoded(&self, time: Timestamp) -> bool {
        self.published.lock().values().any(|(_, published)| *published == time)
    }

    /// The earliest commit timestamp that an unfinished or undecoded transaction can have. Unlike other commits, it can
    /// be earlier than those that the conflict history already has.
    pub fn earliest_commit_time(&self) -> Option<Timestamp> {
        let skew_us = i64::try_from(self.node.config.clock_skew_max_ms * 1000).unwrap_or(i64::MAX);
        let unfinished = self.entries.lock().keys().next().map(|gid| gid.time().plus_us(-skew_us));
        self.published.lock().values().map(|(_, time)| *time).chain(unfinished).min()
    }

    fn with_entry<T>(&self, gid: &Gid, action: impl FnOnce(&mut Entry) -> T) -> T {
        self.last_use_ms.store(lease_clock_ms(), Ordering::Relaxed);
        let mut entries = self.entries.lock();
        if entries.is_empty() {
            self.changed.notify_one();
        }
        let entry = entries.entry(gid.clone()).or_default();
        let result = action(entry);
        if entry.branch.is_idle() {
            entries.remove(gid);
        }
        result
    }

    /// Runs the state machine and performs its effects. Returns true if a vote must be started.
    fn step(&self, gid: &Gid, entry: &mut Entry, event: Event<'_>) -> bool {
        let effects = {
            let decisions = self.decisions.borrow();
            let status = if entry.is_abandoned { Status::Aborted } else { decisions.status(gid) };
            entry.branch.step(&Context { here: self.node.identity.node, gid, status }, event)
        };
        let mut is_started = false;
        for effect in effects {
            let finish = match effect {
                Effect::Publish(time) => {
                    entry.is_substitute = gid.origin() != self.node.identity.node;
                    self.substitutions.fetch_add(entry.is_substitute.into(), Ordering::Relaxed);
                    Finish::Publish(time)
                }
                Effect::RollbackPrepared => Finish::RollBack,
                Effect::StartVote => {
                    (is_started, entry.activity) =
                        (true, Some(BranchActivity::Voting { pid: None }));
                    continue;
                }
                Effect::CancelVote => {
                    entry.control.cancel.cancel();
                    continue;
                }
                Effect::SendVote(vote) => {
                    let vote = if vote == Vote::Yes {
                        Some(Ok(()))
                    } else {
                        entry.refusal.clone().map(Err)
                    };
                    entry.state.send_modify(|state| state.vote = vote);
                    continue;
                }
                Effect::Propose(command) => {
                    self.node.raft.propose_decision(command.into());
                    continue;
                }
            };
            entry.activity = Some(BranchActivity::Finishing);
            self.due.lock().push((gid.clone(), finish));
            self.changed.notify_one();
        }
        is_started
    }

    /// Whether the timeout period is over. Progress of the vote, a commit and a new substitute each start a new period.
    fn has_timed_out(&self, gid: &Gid, entry: &mut Entry) -> bool {
        let (publishers, awaited) = match self.decisions.borrow().status(gid) {
            Status::Committed(commit) => {
                (commit.substitutes.len() + 1, commit.substitutes.last().copied())
            }
            Status::Undecided | Status::Aborted | Status::Expired => (0, None),
        };
        let (since, progress) = (entry.period.0.elapsed(), entry.control.progress());
        if (progress, publishers) != (entry.period.1, entry.period.2) {
            entry.period = (Instant::now(), progress, publishers);
            return false;
        }
        let timeout = Duration::from_millis(self.node.config.vote_timeout_ms);
        match entry.activity {
            Some(BranchActivity::Prepared)
                if since >= DOWN_TIMEOUT && self.is_down(awaited.unwrap_or(gid.origin())) =>
            {
                true
            }
            // The coordinator, whose timeout is the same, has the first chance to decide.
            Some(BranchActivity::Prepared) if publishers == 0 => since >= timeout + DOWN_TIMEOUT,
            Some(BranchActivity::Prepared) => since >= timeout + entry.vote_time * COPY_TIME_FACTOR,
            _ => since >= timeout,
        }
    }

    fn is_down(&self, node: NodeId) -> bool {
        node != self.node.identity.node && !self.node.is_up(node)
    }
}

/// The exclusive right of an apply worker to commit a global transaction. If the claim is dropped before the commit is
/// known, the next claimant must find the transaction's state in the server.
pub struct CopyClaim {
    branches: Arc<Branches>,
    gid: Gid,
    is_prepared: bool,
    is_committed: bool,
}

impl CopyClaim {
    /// The claimed transaction.
    pub fn gid(&self) -> &Gid {
        &self.gid
    }

    /// Whether the transaction is known to be prepared here. If not, the server must be queried.
    pub fn is_prepared(&self) -> bool {
        self.is_prepared
    }

    /// Announces that the prepared transaction is rolled back in order to be applied; see [`Branches::await_released`].
    pub fn release(&self) {
        self.branches.released.send_if_modified(|released| released.insert(self.gid.clone()));
    }

    /// Whether the branch's prepared state was rolled back so that the branch can be applied.
    pub fn is_released(&self) -> bool {
        self.branches.released.borrow().contains(&self.gid)
    }

    /// Ends the claim after the transaction has committed.
    pub fn committed(mut self) {
        self.is_committed = true;
    }
}

impl Drop for CopyClaim {
    fn drop(&mut self) {
        self.branches.finished(&self.gid, self.is_committed);
    }
}
