//! Terms: the periods in which the primary or a shard owner accepts endpoint writes, and the positions of their ends.
//!
//! A transaction that went through the endpoint is stamped with its node's term. It is an *orphan* if it lies beyond
//! the recorded end of that term. Other nodes apply a stamped transaction only when it can no longer become an orphan.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, Incarnation, NodeId};
use crate::lsn::Lsn;
use crate::shard::ShardMap;

/// A period in which one node takes the endpoint's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    /// The term's identifier: the epoch in which it began, or the next number that no earlier term has.
    pub id: Epoch,
    /// The term's latest epoch. A term continues when its node becomes the primary again before any other takes over.
    pub epoch: Epoch,
    /// The primary or owner.
    pub node: NodeId,
    /// The incarnation of the primary's data.
    pub incarnation: Incarnation,
    /// The commit LSN of the last transaction within the term; `None` while the term is open.
    pub end: Option<Lsn>,
    /// The position up to which a majority had the term's transactions at the last takeover that the term survived.
    #[serde(default)]
    pub confirmed: Lsn,
}

/// The open terms, and the ended terms whose orphans some member may still have to handle.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Oldest first. A node has at most one open term.
    list: Vec<Term>,
    /// The id of the latest term, even if that term has been pruned.
    latest: Epoch,
}

/// How a stamped transaction relates to its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The transaction lies within the term, whatever happens later.
    Within,
    /// The transaction lies beyond the recorded end.
    Beyond,
    /// The transaction may still become an orphan.
    Undecided,
}

/// The action to take for an orphan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrphanAction {
    /// The primary replays the orphan as a new transaction, unless it conflicts.
    Replay,
    /// The orphan is recorded and does not take effect.
    Discard,
}

impl Terms {
    /// Whether no term was ever recorded.
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// The term with this ID, unless it has been pruned or is not known yet.
    pub fn get(&self, id: Epoch) -> Option<&Term> {
        self.list.iter().find(|term| term.id == id)
    }

    /// The terms that have not ended.
    pub fn open(&self) -> impl Iterator<Item = &Term> {
        self.list.iter().filter(|term| term.end.is_none())
    }

    /// Whether any term is open, so that failover is atomic.
    pub fn has_open(&self) -> bool {
        self.open().next().is_some()
    }

    /// The open term of a node.
    pub fn open_of(&self, node: NodeId) -> Option<&Term> {
        self.open().find(|term| term.node == node)
    }

    /// The ended terms, oldest first.
    pub fn ended(&self) -> impl Iterator<Item = &Term> {
        self.list.iter().filter(|term| term.end.is_some())
    }

    /// The term with which `node` stamps its endpoint transactions.
    pub fn latest_of(&self, node: NodeId, incarnation: Incarnation) -> Option<&Term> {
        self.list.iter().rfind(|term| (term.node, term.incarnation) == (node, incarnation))
    }

    /// Begins or continues the term of a primary, and returns whether anything changed. The terms of shard owners
    /// continue. Any other open term ends at its position in `ends`, or is pruned without one and has no orphans.
    pub fn begin(
        &mut self,
        primary: (NodeId, Incarnation),
        epoch: Epoch,
        ends: &BTreeMap<NodeId, Lsn>,
        shards: &ShardMap,
    ) -> bool {
        let before = self.list.clone();
        self.list.retain_mut(|term| {
            let position = ends.get(&term.node).copied();
            if term.end.is_none()
                && ((term.node, term.incarnation) == primary || shards.is_owner(term.node))
            {
                (term.epoch, term.confirmed) =
                    (epoch, term.confirmed.max(position.unwrap_or_default()));
                return true;
            }
            term.end = term.end.or(position);
            term.end.is_some()
        });
        if self.open_of(primary.0).is_none() {
            self.start(primary, epoch);
        }
        self.list != before
    }

    /// Starts a term of a node that has no open one.
    pub(crate) fn start(&mut self, (node, incarnation): (NodeId, Incarnation), epoch: Epoch) {
        self.latest = epoch.max(Epoch(self.latest.0 + 1));
        self.list.push(Term {
            id: self.latest,
            epoch,
            node,
            incarnation,
            end: None,
            confirmed: Lsn::ZERO,
        });
    }

    /// Ends the open term of a node that has given away its last shard.
    pub(crate) fn end(&mut self, node: NodeId, end: Lsn) {
        for term in self.list.iter_mut().filter(|term| term.node == node) {
            term.end = term.end.or(Some(end));
        }
    }

    /// Removes a term unless its end differs from `end`, and returns whether it was removed.
    pub fn prune(&mut self, id: Epoch, end: Option<Lsn>) -> bool {
        let before = self.list.len();
        self.list.retain(|term| (term.id, term.end) != (id, end));
        self.list.len() < before
    }

    /// Places the transaction at `lsn` that is stamped with term `id`. Up to `confirmed`, a majority is known to
    /// have had the term's transactions while its lease was valid, so no takeover can record an earlier end.
    pub fn place(&self, id: Epoch, lsn: Lsn, confirmed: Lsn) -> Placement {
        match self.get(id).map(|term| (term.end, term.confirmed)) {
            None if id > self.latest => Placement::Undecided,
            None => Placement::Within,
            Some((Some(end), _)) if lsn > end => Placement::Beyond,
            Some((None, recorded)) if lsn > confirmed.max(recorded) => Placement::Undecided,
            Some(_) => Placement::Within,
        }
    }
}

/// Whether a takeover may record `end` for the term of `origin`: a majority of `voters` must have the stream up to
/// there, so that every later primary can obtain it. `received` has the positions of the members that responded.
pub fn may_end_at(
    end: Lsn,
    origin: NodeId,
    voters: &[NodeId],
    received: &BTreeMap<NodeId, Lsn>,
) -> bool {
    let has = |node: &&NodeId| received.get(node).map_or(**node == origin, |lsn| *lsn >= end);
    // A member that is leaving has no vote, and the voters alone must then have its stream.
    voters.iter().filter(has).count() > voters.len() / 2
}

/// Decides on the first unresolved orphan of a term. Only an orphan that was committed without a quorum is replayed:
/// the client of any other may have been told that it failed, or may have found it absent and repeated it. A later
/// orphan may have read an earlier one, so nothing is replayed after a discarded orphan. A prepared transaction follows
/// only the orphans that committed before its PREPARE.
pub fn dispose(follows_discarded: bool, is_replayable: bool) -> OrphanAction {
    if is_replayable && !follows_discarded { OrphanAction::Replay } else { OrphanAction::Discard }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn begin(terms: &mut Terms, number: u16, epoch: u64, ends: &[(u16, u64)]) -> bool {
        let ends = ends.iter().map(|(number, lsn)| (node(*number), Lsn(*lsn))).collect();
        terms.begin((node(number), Incarnation(1)), Epoch(epoch), &ends, &ShardMap::default())
    }

    #[test]
    fn a_transaction_is_undecided_until_it_is_confirmed_or_the_end_is_recorded() {
        let mut terms = Terms::default();
        assert_eq!(terms.place(Epoch(1), Lsn(5), Lsn(9)), Placement::Undecided);
        assert!(begin(&mut terms, 1, 1, &[]));
        assert_eq!(terms.place(Epoch(1), Lsn(5), Lsn(5)), Placement::Within);
        assert_eq!(terms.place(Epoch(1), Lsn(6), Lsn(5)), Placement::Undecided);
        assert!(begin(&mut terms, 2, 2, &[(1, 6)]));
        assert_eq!(terms.place(Epoch(1), Lsn(6), Lsn(5)), Placement::Within);
        assert_eq!(terms.place(Epoch(1), Lsn(7), Lsn(5)), Placement::Beyond);
    }

    #[test]
    fn a_recorded_end_never_changes() {
        let mut terms = Terms::default();
        begin(&mut terms, 1, 1, &[]);
        begin(&mut terms, 2, 2, &[(1, 6)]);
        assert!(!begin(&mut terms, 2, 2, &[(1, 8)]));
        assert!(begin(&mut terms, 1, 3, &[(1, 9), (2, 4)]));
        let ends: Vec<_> = terms.ended().map(|term| (term.id.0, term.end)).collect();
        assert_eq!(ends, [(1, Some(Lsn(6))), (2, Some(Lsn(4)))]);
        assert_eq!(terms.latest_of(node(1), Incarnation(1)).unwrap().id, Epoch(3));
    }

    #[test]
    fn a_term_continues_if_no_other_node_took_over() {
        let mut terms = Terms::default();
        begin(&mut terms, 1, 1, &[]);
        assert!(begin(&mut terms, 1, 3, &[]));
        assert_eq!(
            terms.open().next().map(|term| (term.id, term.epoch)),
            Some((Epoch(1), Epoch(3)))
        );
        assert_eq!(terms.ended().count(), 0);
    }

    #[test]
    fn a_delayed_request_to_prune_an_open_term_keeps_it_once_it_has_ended() {
        let mut terms = Terms::default();
        begin(&mut terms, 1, 1, &[]);
        begin(&mut terms, 2, 2, &[(1, 6)]);
        assert!(!terms.prune(Epoch(1), None));
        assert!(terms.prune(Epoch(1), Some(Lsn(6))));
        assert_eq!(terms.place(Epoch(1), Lsn(7), Lsn::ZERO), Placement::Within);
    }

    #[test]
    fn an_end_is_recorded_only_when_a_majority_has_the_stream() {
        let may = |count: u16, received: &[(u16, u64)]| {
            let voters: Vec<_> = (1..=count).map(node).collect();
            let received = received.iter().map(|(of, lsn)| (node(*of), Lsn(*lsn))).collect();
            may_end_at(Lsn(7), node(1), &voters, &received)
        };
        assert!(may(3, &[(2, 7), (3, 6)]));
        assert!(!may(3, &[(1, 7), (2, 6), (3, 6)]));
        assert!(!may(5, &[(2, 7), (3, 6), (4, 6)]));
        assert!(may(5, &[(2, 7), (3, 7), (4, 6)]));
    }

    #[test]
    fn an_orphan_never_survives_without_its_predecessors() {
        assert_eq!(dispose(true, true), OrphanAction::Discard);
        assert_eq!(dispose(false, true), OrphanAction::Replay);
        assert_eq!(dispose(false, false), OrphanAction::Discard);
    }
}
