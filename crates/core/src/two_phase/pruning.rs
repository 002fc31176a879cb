//! Decides when a decision can be removed from the decision log.
//!
//! * An abort is not needed by any member, because an expired transaction is rolled back.
//! * A commit without substitutes has one copy. A member that has missed it rolls back its prepared transaction, and
//!   applies the copy later. That member no longer blocks conflicting transactions, so a majority of the voters must
//!   have committed.
//! * A commit with substitutes can have several copies, and a member skips a copy only until the decision is pruned.
//!   Every member must therefore have committed the transaction and passed every copy.

use std::collections::{BTreeMap, BTreeSet};

use super::decision_log::{Command, Status};
use super::gid::Gid;
use crate::ids::NodeId;
use crate::time::Timestamp;
use crate::version::VersionVector;

/// The facts that apply to all transactions in one round of pruning.
///
/// Pruning also expires the origin's older undecided transactions. That is safe, and `horizon` and `oldest_undecided`
/// only avoid needless aborts.
#[derive(Clone, Debug, Default)]
pub struct Sweep {
    /// Only transactions before this time are pruned.
    pub horizon: Timestamp,
    /// Per origin, the [`Gid::time`] of the oldest transaction that is prepared on some member and undecided.
    pub oldest_undecided: BTreeMap<NodeId, Timestamp>,
    /// All members, including those that are joining or leaving.
    pub members: BTreeSet<NodeId>,
    /// The members that vote.
    pub voters: BTreeSet<NodeId>,
    /// The members that are running. Waiting for them saves them from applying a prepared transaction again.
    pub up: BTreeSet<NodeId>,
}

/// The pruning action for a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pruning {
    /// Keep the decision.
    Keep,
    /// Propose this command.
    Now(Command),
    /// No further copy can be published. Find where the publishers' streams end, and propose this command once
    /// [`Sweep::have_all_passed`] holds for those positions.
    AfterCopies(Command),
}

impl Sweep {
    /// Decides on one transaction. `has_committed` may be out of date, but must report only durable commits.
    pub fn decide(
        &self,
        gid: &Gid,
        status: Status<'_>,
        has_committed: impl Fn(NodeId) -> bool,
    ) -> Pruning {
        let undecided = self.oldest_undecided.get(&gid.origin());
        if gid.time() >= self.horizon || undecided.is_some_and(|time| gid.time() >= *time) {
            return Pruning::Keep;
        }
        let prune = |known| Command::Prune { gid: gid.clone(), known };
        let count = |nodes: &BTreeSet<NodeId>| nodes.iter().filter(|n| has_committed(**n)).count();
        match status {
            Status::Aborted => Pruning::Now(prune(0)),
            Status::Committed(commit) if commit.substitutes.is_empty() => {
                let has_majority = count(&self.voters) > self.voters.len() / 2;
                if has_majority && count(&self.up) == self.up.len() {
                    Pruning::Now(prune(0))
                } else {
                    Pruning::Keep
                }
            }
            Status::Committed(commit) if count(&self.members) == self.members.len() => {
                Pruning::AfterCopies(prune(commit.substitutes.len()))
            }
            Status::Committed(_) | Status::Undecided | Status::Expired => Pruning::Keep,
        }
    }

    /// Whether every member has durably applied the streams of the other nodes up to `ends`.
    pub fn have_all_passed<'a>(
        &self,
        ends: &VersionVector,
        applied: impl Fn(NodeId) -> Option<&'a VersionVector>,
    ) -> bool {
        self.members.iter().all(|&member| {
            applied(member).is_some_and(|applied| {
                ends.iter().all(|(node, end)| node == member || applied.get(node) >= end)
            })
        })
    }
}
