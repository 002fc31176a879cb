//! Decides what each agent reports about an interrupted commit, and which outcome the reports prove together.
//!
//! A commit that waits for other members has succeeded once a quorum has synced it and no takeover can discard it. It
//! has failed once its node proves its absence, or its term has ended without it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{CommitDurability, CommitStatus, Id, ObservedCommit};
use crate::ids::{Epoch, Incarnation, NodeId};
use crate::lsn::Lsn;
use crate::term::{Placement, Terms};

/// One agent's knowledge of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Report {
    /// The agent has read the transaction's marker.
    Committed(ReportedCommit),
    /// The transaction has not taken effect, and never will.
    Aborted,
    /// The agent cannot prove anything yet.
    Unknown,
}

/// The state of a commit on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCommit {
    /// The durability that the commit had to wait for.
    pub promise: CommitDurability,
    /// The transaction's commit LSN at its origin.
    pub lsn: Lsn,
    /// The node counts toward the quorum of the commit's class.
    #[serde(default)]
    pub is_stored: bool,
    /// No takeover can discard the commit, and every later transaction of the write endpoint sees it.
    #[serde(default)]
    pub is_final: bool,
}

/// The facts of an agent that has read a transaction's marker.
#[derive(Clone, Copy, Debug)]
pub struct CommitFacts {
    /// The marker's ID.
    pub id: Id,
    /// The commit.
    pub commit: ObservedCommit,
    /// The position up to which this node has synced the origin's stream.
    pub synced: Lsn,
    /// The position up to which this node's readers see the origin's stream.
    pub applied: Lsn,
    /// The confirmed position of the commit's term.
    pub confirmed: Lsn,
    /// The commit is known to be visible on the server of its origin.
    pub is_visible_at_origin: bool,
}

/// The report of an agent that has read the marker.
pub fn of_commit(facts: &CommitFacts, terms: &Terms) -> Report {
    let ObservedCommit { promise, lsn, awaits_apply, term } = facts.commit;
    let is_final = match term.map(|id| terms.get(id)) {
        None => true,
        // A pruned term no longer shows whether the transaction was an orphan.
        Some(None) => false,
        Some(Some(term)) => match terms.place(term.id, lsn, facts.confirmed) {
            Placement::Within => term.end.is_some() || facts.is_visible_at_origin,
            Placement::Beyond if facts.id.forbids_replay() => return Report::Aborted,
            Placement::Beyond | Placement::Undecided => false,
        },
    };
    let is_stored = lsn <= facts.synced && (!awaits_apply || lsn <= facts.applied);
    Report::Committed(ReportedCommit { promise, lsn, is_stored, is_final })
}

/// The facts of an agent that has not read a transaction's marker in the stream of another node.
#[derive(Clone, Copy, Debug)]
pub struct AbsenceFacts {
    /// The marker's ID.
    pub id: Id,
    /// The node on which the transaction ran.
    pub origin: (NodeId, Incarnation),
    /// The epoch of the permit under which the router sent the marker.
    pub sent_in: Epoch,
    /// The epoch of this agent's cluster state.
    pub epoch: Epoch,
    /// The position up to which this agent had received the origin's stream before it looked for the marker.
    pub received: Lsn,
    /// The index has every marker of that stream since the router sent this one.
    pub index_covers: bool,
}

/// The report of an agent that has not read the marker. The origin may still have the transaction, but only as an
/// orphan that is never replayed.
pub fn of_absence(facts: &AbsenceFacts, terms: &Terms) -> Report {
    let (node, incarnation) = facts.origin;
    let term = terms.latest_of(node, incarnation).filter(|term| term.epoch >= facts.sent_in);
    let has_whole_term = term.and_then(|term| term.end).is_some_and(|end| end <= facts.received);
    // Within one epoch, a shard owner can end a term and begin another.
    let is_absent = has_whole_term && facts.epoch > facts.sent_in && facts.index_covers;
    if is_absent && facts.id.forbids_replay() { Report::Aborted } else { Report::Unknown }
}

/// The reports that a router has received about one transaction.
#[derive(Clone, Debug)]
pub struct Evidence {
    id: Id,
    /// The size of the quorum.
    needed: usize,
    /// The origin counts from the start, because a server flushes a commit before any agent can read it.
    stored: BTreeSet<NodeId>,
    is_final: bool,
}

impl Evidence {
    /// No report has been received yet.
    pub fn new(id: Id, origin: NodeId, needed: usize) -> Self {
        Self { id, needed, stored: [origin].into(), is_final: false }
    }

    /// Adds a node's report, and returns the outcome that all reports so far prove.
    pub fn add(&mut self, node: NodeId, report: Report) -> CommitStatus {
        let commit = match report {
            Report::Committed(commit) => commit,
            Report::Aborted => return CommitStatus::Aborted,
            Report::Unknown => return CommitStatus::Unknown,
        };
        self.stored.extend(commit.is_stored.then_some(node));
        self.is_final |= commit.is_final;
        let is_local = commit.promise == CommitDurability::Local && !self.id.forbids_replay();
        match is_local || self.is_final && self.stored.len() >= self.needed {
            true => CommitStatus::Committed(commit.lsn),
            false => CommitStatus::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::shard::ShardMap;

    const LSN: Lsn = Lsn(7);

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn id() -> Id {
        Id::new(node(3), 1, 1).forbidding_replay()
    }

    /// The term of node 1, and that of node 2 if the first has an end.
    fn terms(end: Option<u64>) -> Terms {
        let (mut terms, shards) = (Terms::default(), ShardMap::default());
        terms.begin((node(1), Incarnation(1)), Epoch(1), &[].into(), &shards);
        if let Some(end) = end {
            let ends = [(node(1), Lsn(end))].into();
            terms.begin((node(2), Incarnation(1)), Epoch(2), &ends, &shards);
        }
        terms
    }

    fn stored() -> CommitFacts {
        let (promise, term) = (CommitDurability::Members, Some(Epoch(1)));
        CommitFacts {
            id: id(),
            commit: ObservedCommit { promise, lsn: LSN, awaits_apply: false, term },
            synced: LSN,
            applied: Lsn::ZERO,
            confirmed: LSN,
            is_visible_at_origin: true,
        }
    }

    fn outcome(facts: CommitFacts, terms: &Terms, needed: usize) -> CommitStatus {
        Evidence::new(facts.id, node(1), needed).add(node(2), of_commit(&facts, terms))
    }

    #[test]
    fn success_requires_a_synced_quorum_within_the_term() {
        let (open, good) = (terms(None), stored());
        assert_eq!(outcome(good, &open, 2), CommitStatus::Committed(LSN));
        assert_eq!(outcome(good, &open, 3), CommitStatus::Unknown);
        let applied_class = ObservedCommit { awaits_apply: true, ..good.commit };
        for facts in [
            CommitFacts { synced: Lsn(6), ..good },
            CommitFacts { confirmed: Lsn(6), ..good },
            CommitFacts { is_visible_at_origin: false, ..good },
            CommitFacts { commit: applied_class, ..good },
        ] {
            assert_eq!(outcome(facts, &open, 2), CommitStatus::Unknown, "{facts:?}");
        }
        let unreachable = CommitFacts { is_visible_at_origin: false, confirmed: Lsn::ZERO, ..good };
        assert_eq!(outcome(unreachable, &terms(Some(7)), 2), CommitStatus::Committed(LSN));
    }

    #[test]
    fn an_orphan_that_a_quorum_has_synced_is_never_a_success() {
        let mut ended = terms(Some(6));
        assert_eq!(outcome(stored(), &ended, 2), CommitStatus::Aborted);
        let replayable = CommitFacts { id: Id::new(node(3), 1, 1), ..stored() };
        assert_eq!(outcome(replayable, &ended, 2), CommitStatus::Unknown);
        assert!(ended.prune(Epoch(1), Some(Lsn(6))));
        assert_eq!(outcome(stored(), &ended, 2), CommitStatus::Unknown);
    }

    #[test]
    fn absence_is_proven_only_by_the_whole_of_an_ended_term() {
        let (ended, origin) = (terms(Some(6)), (node(1), Incarnation(1)));
        let good = AbsenceFacts {
            id: id(),
            origin,
            sent_in: Epoch(1),
            epoch: Epoch(2),
            received: Lsn(6),
            index_covers: true,
        };
        assert_eq!(of_absence(&good, &ended), Report::Aborted);
        assert_eq!(of_absence(&good, &terms(None)), Report::Unknown);
        for facts in [
            AbsenceFacts { id: Id::new(node(3), 1, 1), ..good },
            AbsenceFacts { origin: (node(1), Incarnation(2)), ..good },
            AbsenceFacts { sent_in: Epoch(3), epoch: Epoch(4), ..good },
            AbsenceFacts { epoch: Epoch(1), ..good },
            AbsenceFacts { received: Lsn(5), ..good },
            AbsenceFacts { index_covers: false, ..good },
        ] {
            assert_eq!(of_absence(&facts, &ended), Report::Unknown, "{facts:?}");
        }
    }
}
