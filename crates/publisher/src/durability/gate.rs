//! Decides which positions the publisher reports to its server as flushed and as applied. These reports release the
//! waiting commits.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use synapsedb_core::database::commits::Positions;
use synapsedb_core::durability::{
    Class, Facts, Members, PendingCommits, Quorum, QuorumMonitor, reached,
};
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::terms::TermTracker;
use synapsedb_spool::Tail;

use super::{Ack, Durability, GateStatus, name};

/// How many commits are tracked individually; beyond this limit, adjacent commits are released together.
const ENTRIES_MAX: usize = 8192;

/// How long the list of members is used before it is read again.
const MEMBERS_MAX_AGE: Duration = Duration::from_millis(250);

/// Owned by the publisher; see the [module](super).
pub(crate) struct Gate<'a> {
    durability: &'a Durability,
    terms: &'a TermTracker,
    /// The commits in brackets that may still be discarded, each with its term.
    undecided: VecDeque<(Lsn, Epoch)>,
    durable: ClassState,
    visible: ClassState,
    members: Members,
    members_read: Instant,
    newest: Lsn,
    /// The start of the stream. The slot may be at this position, and must not move back.
    from: Lsn,
    reported: Positions,
}

/// The unacknowledged commits and the quorum state of one durability class.
struct ClassState {
    class: Class,
    pending: PendingCommits,
    watch: QuorumMonitor,
}

impl ClassState {
    fn new(class: Class, durability: &Durability) -> Self {
        let watch = QuorumMonitor::new(durability.config().degrade_after_ms);
        Self { class, pending: PendingCommits::new(ENTRIES_MAX), watch }
    }

    /// Records the position that enough members have acknowledged, and checks whether it keeps advancing.
    fn look(&mut self, durability: &Durability, through: Option<Lsn>, facts: Facts, now_ms: u64) {
        self.pending.acknowledge(through);
        let facts = Facts { waiting_ms: self.pending.age_ms(now_ms), ..facts };
        if let Some(state) = self.watch.step(now_ms, facts) {
            tell(durability, self.class, state, facts);
        }
    }

    fn degraded(&self) -> bool {
        match self.watch.state() {
            Quorum::Degraded(_) => true,
            Quorum::Met | Quorum::Lost(_) => false,
        }
    }
}

impl<'a> Gate<'a> {
    /// Creates the gate for a stream that starts at `from`. Commits that are already spooled may still be waiting,
    /// because the server outlives its agent.
    pub(crate) fn new(
        durability: &'a Durability,
        terms: &'a TermTracker,
        tail: &Tail,
        from: Lsn,
    ) -> Self {
        let mut gate = Self {
            durability,
            terms,
            undecided: VecDeque::new(),
            durable: ClassState::new(Class::Quorum, durability),
            visible: ClassState::new(Class::Applied, durability),
            members: durability.members(),
            members_read: Instant::now(),
            newest: Lsn::ZERO,
            from,
            reported: Positions::default(),
        };
        if tail.commit_lsn > Lsn::ZERO {
            gate.committed(tail.commit_lsn, tail.end_lsn);
        }
        gate
    }

    /// A transaction was spooled.
    pub(crate) fn committed(&mut self, commit_lsn: Lsn, end_lsn: Lsn) {
        let now_ms = self.durability.now_ms();
        self.durable.pending.push(commit_lsn, end_lsn, now_ms);
        self.visible.pending.push(commit_lsn, end_lsn, now_ms);
        self.newest = commit_lsn;
    }

    /// Keeps a commit waiting until it cannot become an orphan. A bracket also encloses direct writes, whose responses
    /// no router withholds.
    pub(crate) fn await_term(&mut self, commit_lsn: Lsn, term: Epoch) {
        self.undecided.push_back((commit_lsn, term));
    }

    /// The last position before the first commit that still waits for its term.
    fn decided(&mut self) -> Option<Lsn> {
        if !self.undecided.is_empty() {
            self.terms.own_stream_replicated(self.durability.majority_position());
        }
        loop {
            let (lsn, term) = *self.undecided.front()?;
            if !self.terms.may_release(term, lsn) {
                return Some(Lsn(lsn.0 - 1));
            }
            self.undecided.pop_front();
        }
    }

    /// The positions that may be reported once the local spool is durable up to `own`. They never decrease.
    pub(crate) fn positions(&mut self, own: Lsn) -> Positions {
        if self.members_read.elapsed() > MEMBERS_MAX_AGE {
            self.members = self.durability.members();
            self.members_read = Instant::now();
        }
        let (acks, connected) = self.durability.acks(&self.members);
        let needed = self.members.needed;
        let facts = Facts { connected, needed, on_lost: self.members.on_lost, waiting_ms: None };
        let now_ms = self.durability.now_ms();
        let decided = self.decided();
        let through = |of: fn(&Ack) -> Lsn| {
            reached(acks.iter().map(of), needed).into_iter().chain(decided).min()
        };
        self.durable.look(self.durability, through(|ack| ack.durable), facts, now_ms);
        self.visible.look(self.durability, through(|ack| ack.visible), facts, now_ms);

        let unwaited = own.min(Lsn(self.durability.unwaited.load(Ordering::Relaxed)));
        let floor = Lsn(self.durability.applied_floor.load(Ordering::Relaxed));
        let flush = if self.durable.degraded() {
            own
        } else {
            self.durable.pending.position(own).max(unwaited)
        };
        let apply = if self.visible.degraded() {
            flush
        } else {
            self.visible.pending.position(own).max(unwaited).max(floor).min(flush)
        };
        // The server ignores a position of zero.
        let flush = if flush < self.from { Lsn::ZERO } else { flush };
        let apply = apply.min(flush);
        let before = self.reported;
        self.reported =
            Positions { flush: flush.max(before.flush), apply: apply.max(before.apply) };
        *self.durability.view.lock() = GateStatus {
            durable: self.durable.watch.state(),
            visible: self.visible.watch.state(),
            durable_waiting_ms: self.durable.pending.age_ms(now_ms),
            visible_waiting_ms: self.visible.pending.age_ms(now_ms),
            newest: self.newest,
            flush: self.reported.flush,
            apply: self.reported.apply,
        };
        self.reported
    }
}

/// Logs a change of the quorum state. Only a class that the cluster uses by default needs an operator's attention.
fn tell(durability: &Durability, class: Class, state: Quorum, facts: Facts) {
    let what = name(class);
    let ours = class <= durability.endpoint_class();
    let Facts { connected, needed, waiting_ms, .. } = facts;
    let waiting_ms = waiting_ms.unwrap_or_default();
    match state {
        Quorum::Met if ours => {
            tracing::warn!(
                class = what,
                connected,
                needed,
                "enough members acknowledge commits again: the class is \
                in force"
            );
        }
        Quorum::Lost(_) if ours => {
            tracing::error!(
                class = what,
                connected,
                needed,
                waiting_ms,
                "too few members acknowledge commits: \
                commits of this class wait until they do (replication.durability.on_lost_quorum = \"block\")"
            );
        }
        Quorum::Degraded(_) if ours => {
            tracing::error!(
                class = what,
                connected,
                needed,
                waiting_ms,
                "too few members acknowledge commits: the class is DEGRADED to local until they have caught up. New \
                 commits will be lost if this node's disk fails (replication.durability.on_lost_quorum = \
                 \"degrade\")"
            );
        }
        Quorum::Met | Quorum::Lost(_) | Quorum::Degraded(_) => {
            tracing::info!(
                class = what,
                connected,
                needed,
                waiting_ms,
                is_available = matches!(state, Quorum::Met),
                "the availability of a durability class has changed"
            );
        }
    }
    // Each event is counted once: for the cluster's class, or for `quorum` if only sessions select it.
    if class == durability.config().class.max(Class::Quorum) {
        match state {
            Quorum::Degraded(_) => durability.metrics.degradations.inc(),
            Quorum::Lost(_) => durability.metrics.quorum_losses.inc(),
            Quorum::Met => 0,
        };
    }
}
