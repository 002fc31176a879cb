//! The result of a simulation: event counts, or a violated invariant.

use std::collections::BTreeMap;
use std::fmt;

/// An event that shows which situations a simulation has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A node crashed.
    Crash,
    /// A node was paused.
    Pause,
    /// Links were cut.
    Partition,
    /// The leader proposed to replace the primary.
    Failover,
    /// A primary completed its takeover.
    Takeover,
    /// A new epoch began during a takeover.
    TakeoverSuperseded,
    /// A takeover waited for the lease of an unresponsive node.
    LeaseAwaited,
    /// A client received the acknowledgment of a commit in class `quorum`.
    QuorumAcknowledged,
    /// A client received the acknowledgment of a commit in class `local`.
    LocalAcknowledged,
    /// A server committed a client's transaction after the end of its term.
    LateCommit,
    /// A client read from a node.
    Read,
    /// A peer skipped an orphan.
    OrphanSkipped,
    /// A primary replayed an orphan.
    OrphanReplayed,
    /// A primary discarded an orphan.
    OrphanDiscarded,
    /// A former primary reverted its orphans.
    OrphansReverted,
    /// A node committed part of a transaction.
    GapOpened,
    /// A node copied its missing rows from a complete node.
    GapRepaired,
    /// The leader proposed to replace a primary that has a gap.
    IncompletePrimaryReplaced,
    /// An incomplete node took over, because no complete node could.
    IncompleteTakeover,
    /// A router avoided an incomplete node.
    IncompleteNodeAvoided,
    /// A router that was cut off from Raft read a partial transaction, a limit that `docs/incomplete-nodes.md` states.
    PartialReadWhileCutOff,
    /// No complete node was usable, so the operator retried the quarantined changes.
    OperatorRetry,
}

/// How often each event occurred.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report(BTreeMap<Event, u64>);

impl Report {
    /// How often `event` occurred.
    pub fn count(&self, event: Event) -> u64 {
        self.0.get(&event).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, event: Event, count: u64) {
        *self.0.entry(event).or_default() += count;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(event, count)| self.add(*event, *count));
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(event, count)| writeln!(f, "{count:>9} {event:?}"))
    }
}

/// A property that must hold in every history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// Once a router may forward writes of an epoch, no router may forward writes of an earlier epoch.
    SingleWriter,
    /// A serving primary has every transaction that was acknowledged in class `quorum`. A transaction that was
    /// acknowledged in class `local` eventually takes effect, or is recorded as discarded.
    NoLostCommit,
    /// No node applies another node's transaction that is, or later becomes, an orphan.
    NoOrphanApplied,
    /// No endpoint serves part of a transaction.
    NoPartialTransaction,
    /// After the faults end, writes resume, and every node has exactly the accepted transactions, once each.
    Convergence,
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    pub(super) seed: u64,
    pub(super) nodes: u16,
    pub(super) at_ms: u64,
    pub(super) detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { invariant, seed, nodes, at_ms, detail } = self;
        writeln!(f, "{invariant:?} is violated at {at_ms} ms: {detail}")?;
        write!(f, "To print the history, run `cargo dev sim {seed} --failover --nodes {nodes}`.")
    }
}

impl std::error::Error for Violation {}
