//! The bounds of a search, and the protocol rules that the model can bypass.

use synapsedb_core::two_phase::Scope;

/// The nodes. They are interchangeable, so the older transaction always runs on A, and the younger one on A or B.
pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

/// The writes: the older global transaction, the younger one, and a local update.
pub const T: usize = 0;
pub const R: usize = 1;
pub const U: usize = 2;

/// The bounds of a search. Vote requests, votes and the coordinator's proposals can always be delayed and repeated.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The origins of T and R.
    pub origins: &'static [usize],
    pub scope: Scope,
    /// The voters that T and R poll first. Without one, a transaction polls all voters immediately.
    pub preferred: &'static [usize],
    /// Whether the global transactions update the row. Otherwise they insert into a table without a key, where neither
    /// locks nor versions protect them.
    pub updates_row: bool,
    /// The nodes on which U can update the row, once and at any time.
    pub local_writers: &'static [usize],
    /// A node that is down from the start.
    pub down: Option<usize>,
    /// The faults, of which at most one occurs.
    pub faults: &'static [Fault],
    /// Whether messages can be lost. Timeouts then expire without limit whenever nothing else is certain to happen.
    /// Otherwise no timeout ever expires.
    pub lossy: bool,
    /// How many timeouts can expire although the cluster is making progress.
    pub early_timeouts: u8,
    /// Whether the nodes' decision logs lag, and the proposals of branches and pruning can be delayed and repeated.
    pub slow_raft: bool,
    /// Whether other events can occur while a commit or rollback is running. This always holds for a vote.
    pub slow_statements: bool,
    pub pruning: bool,
    pub bypassed: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node restarts with only its durable state.
    Crash,
    /// A node never returns, and the unsent end of its stream is lost.
    Loss,
}

/// A rule of the protocol. The model bypasses a rule by ignoring or misinforming the product code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    Quorum,
    AskReserveAfterDelay,
    CheckBeforePrepare,
    AwaitSeenWrites,
    CheckVersions,
    Wound,
    CompareAndSet,
    LowWaterMark,
    AbortThroughRaft,
    AbortOnTimeout,
    PresumeAbort,
    CommitTime,
    Substitute,
    Relay,
    CancelVote,
    AdoptVote,
    NoVoteAfterApply,
    SkipSecondCopy,
    EitherCopyIsSeen,
    PruneAfterMajority,
    PruneKnowsSubstitutes,
    PruneAfterAllCommitted,
    PruneAfterAllCopies,
    RecoverPrepared,
    RecoverCommitted,
    TerminateOldSessions,
}

/// Two conflicting transactions on different nodes, without faults.
pub const RIVALS: Scenario = Scenario {
    origins: &[A, B],
    scope: Scope::Majority,
    preferred: &[],
    updates_row: true,
    local_writers: &[],
    down: None,
    faults: &[],
    lossy: false,
    early_timeouts: 0,
    slow_raft: false,
    slow_statements: false,
    pruning: false,
    bypassed: None,
};

/// One transaction with lost messages and a false suspicion.
pub const SINGLE: Scenario = Scenario { origins: &[A], lossy: true, early_timeouts: 1, ..RIVALS };

impl Scenario {
    pub fn without(self, rule: Rule) -> Self {
        Self { bypassed: Some(rule), ..self }
    }

    pub fn bypasses(&self, rule: Rule) -> bool {
        self.bypassed == Some(rule)
    }
}
