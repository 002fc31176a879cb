//! The parameters of a simulation, and the safety rules that a test can remove.

/// The parameters of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The number of nodes, from 3 to 16.
    pub nodes: u16,
    /// Whether to print the history.
    pub trace: bool,
    /// A rule that the nodes ignore.
    pub without: Option<Rule>,
}

/// A safety rule. Without it, the simulation must find a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A takeover waits for the promises that were made to unresponsive nodes.
    AwaitLease,
    /// A term ends at the highest position that a majority reports, not at the new primary's position.
    EndAtHighestPosition,
    /// A new primary applies the previous terms before its first write.
    CatchUp,
    /// A commit in class `quorum` waits for a majority.
    AwaitQuorum,
    /// A router forwards the response to a commit only under a permit.
    RespondUnderPermit,
    /// That permit must be of the epoch in which the transaction started.
    RespondInSameEpoch,
    /// A node does not apply a transaction that can still become an orphan.
    AwaitConfirmation,
    /// A node confirms a position only under a permit.
    ConfirmUnderPermit,
    /// A former primary reverts the rows of its orphans.
    RevertOrphans,
    /// A node reports a gap before it commits a partial transaction.
    AnnounceGap,
    /// The node keeps waiting for that report after the proposal has timed out.
    OutlastProposalTimeout,
}

impl Config {
    pub(super) fn follows(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}
