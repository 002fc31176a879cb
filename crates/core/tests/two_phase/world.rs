//! The state of the model: three servers with one row, their agents, their streams, the network and Raft.

use synapsedb_core::two_phase::Branch;

/// A position in each node's stream.
pub type Positions = [u8; 3];

/// Sets are bit masks. Logs, coordinators and commands are indexes into the model's tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: [Node; 3],
    pub streams: [[Option<Entry>; 3]; 3],
    pub transactions: [Transaction; 2],
    /// The leader's decision log.
    pub log: u16,
    /// Proposals that may arrive any number of times, or never.
    pub unreliable_proposals: u32,
    /// Proposals that their branches repeat until they arrive.
    pub repeated_proposals: u32,
    pub early_timeouts: u8,
    pub has_failed: bool,
    /// For the invariants only: the writes that have started, and the writes that each of them could read.
    pub started: u8,
    pub read: [u8; 3],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    pub is_lost: bool,
    pub branches: [Branch; 2],
    pub statements: [Option<Statement>; 2],
    /// The contents of `pg_prepared_xacts`. A prepared update holds the row lock.
    pub prepared: u8,
    pub committed: u8,
    /// The writes of the row that no later write has replaced. A conflict policy chooses among several.
    pub heads: u8,
    /// How far each stream has been applied; for the node's own stream, its length.
    pub positions: Positions,
    pub log: u16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Transaction {
    pub coordinator: Option<u16>,
    /// The writer's version vector.
    pub seen: Positions,
    /// The messages that have been sent, by voter. A message stays in the network after it has been delivered.
    pub requests: u8,
    pub yes_votes: u8,
    pub no_votes: u8,
    /// For the invariants only: the first outcome that the log, a server or the client has observed.
    pub is_committed: Option<bool>,
}

/// A commit in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    pub write: u8,
    pub time: u8,
    pub seen: Positions,
}

/// A statement that a server is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Statement {
    Vote,
    CancelledVote,
    /// A vote whose agent has crashed.
    AbandonedVote,
    Publish {
        time: u8,
    },
    Apply {
        stream: u8,
    },
    CommitPrepared {
        stream: u8,
    },
    Rollback,
}

/// A state transition. In a variant that has both a node and a transaction, the node comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Prepare(usize),
    UpdateLocally(usize),
    DeliverRequest(usize, usize),
    DeliverYes(usize, usize),
    DeliverNo(usize, usize),
    DeliverProposal(usize),
    /// The running statement completes, or reports the lock that it waits for.
    Run(usize, usize),
    /// The cancellation reaches the vote in time.
    Cancel(usize, usize),
    /// A node's apply worker takes the next entry of a stream.
    Receive(usize, usize),
    ReplicateLog(usize),
    NotifyBranch(usize, usize),
    NotifyCoordinator(usize),
    /// The coordinator stops waiting for its preferred voter alone.
    Delay(usize),
    TimeOutBranch(usize, usize),
    TimeOutCoordinator(usize),
    Prune(usize),
    Crash(usize),
    /// A node is lost after this many entries of its stream have reached another node.
    Lose(usize, u8),
}

/// A broken invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The log, the servers and the client do not all observe the same outcome.
    TwoOutcomes,
    /// Two conflicting transactions have committed, and neither had read the other's update.
    LostUpdate,
    AppliedTwice,
    /// A write has not replaced a write that it had read, so a conflict policy could discard the later write.
    LaterWriteAtRisk,
    /// A node has committed with another timestamp than the decision's.
    WrongCommitTime,
    /// A transaction is prepared on a node that has committed it.
    PreparedAfterCommit,
    /// In a final state, a transaction is still prepared, or a statement or client still waits.
    Stuck,
    /// In a final state, a surviving node lacks a committed transaction.
    PartialCommit,
    /// In a final state, the surviving nodes have different rows.
    Diverged,
    /// In a final state without faults or timeouts, no transaction has committed.
    NoWinner,
    /// In a final state, a decision has not been pruned, other than a commit with substitutes while a node is lost.
    NotPruned,
    /// A sequence of actions can repeat forever.
    Livelock,
}

pub fn bit(index: usize) -> u8 {
    1 << index
}

pub fn has(set: u8, index: usize) -> bool {
    set & bit(index) != 0
}
