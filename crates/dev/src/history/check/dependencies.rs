//! Finds the dependency cycles that the transactions' isolation levels forbid.
//!
//! On one server, snapshots and commits have a total order that agrees with real time. A transaction is a chain of such
//! events: one for each statement in `READ COMMITTED`, or a single snapshot at the other levels, and then its end. Each
//! dependency orders two events, so any cycle of events is an anomaly. That permits write skew, which a second graph
//! excludes among `SERIALIZABLE` transactions.

use super::graph::Graph;
use crate::history::record::{Isolation, Outcome, Transaction};

/// An operation, by its index in the history and in its transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) transaction: usize,
    pub(super) operation: usize,
}

pub(super) struct Dependencies<'a> {
    history: &'a [Transaction],
    /// The first event of each transaction, followed by the number of all their events.
    first_events: Vec<usize>,
    /// Also has one event for the time at which each transaction's client received the outcome.
    events: Graph,
    serializable: Graph,
    /// The transactions that are known to have committed.
    is_committed: Vec<bool>,
}

impl<'a> Dependencies<'a> {
    /// Starts with the order within transactions, and the order of real time.
    pub(super) fn new(history: &'a [Transaction], is_written: &[bool]) -> Self {
        let mut first_events = vec![0];
        for (index, transaction) in history.iter().enumerate() {
            first_events.push(first_events[index] + transaction.operations.len() + 1);
        }
        let first_time = first_events[history.len()];
        let mut events = Graph::new(first_time + history.len());
        let mut ended: Vec<_> =
            (0..history.len()).filter(|index| history[*index].outcome.is_definite()).collect();
        ended.sort_by_key(|index| history[*index].ended_at);
        for (rank, index) in ended.iter().enumerate() {
            events.add(first_events[index + 1] - 1, first_time + rank);
            events.add(first_time + rank.saturating_sub(1), first_time + rank);
        }
        for (index, transaction) in history.iter().enumerate() {
            (first_events[index] + 1..first_events[index + 1])
                .for_each(|event| events.add(event - 1, event));
            let count = ended.partition_point(|it| history[*it].ended_at < transaction.started_at);
            if count > 0 {
                events.add(first_time + count - 1, first_events[index]);
            }
        }
        let is_committed = (history.iter().zip(is_written))
            .map(|(it, is_written)| *is_written || it.outcome == Outcome::Committed)
            .collect();
        Self {
            history,
            first_events,
            events,
            serializable: Graph::new(history.len()),
            is_committed,
        }
    }

    /// Records that an operation read or extended the append of another transaction.
    pub(super) fn add_dependency(&mut self, writer: usize, operation: Place) {
        self.events.add(self.end(writer), self.snapshot(operation));
        self.add_serializable(writer, operation.transaction);
    }

    /// Records that a read did not see the append of another transaction.
    pub(super) fn add_anti_dependency(&mut self, read: Place, writer: usize) {
        self.events.add(self.snapshot(read), self.end(writer));
        self.add_serializable(read.transaction, writer);
    }

    /// The transactions of each cycle of events.
    pub(super) fn event_cycles(&self) -> Vec<Vec<usize>> {
        let transactions = |events: Vec<usize>| {
            let owner = |event| self.first_events.partition_point(|first| *first <= event) - 1;
            let mut owners: Vec<_> =
                events.into_iter().map(owner).filter(|it| *it < self.history.len()).collect();
            owners.dedup();
            if owners.len() > 1 && owners.first() == owners.last() {
                owners.pop();
            }
            owners
        };
        self.events.cycles().into_iter().map(transactions).collect()
    }

    /// The cycles among committed `SERIALIZABLE` transactions.
    pub(super) fn serializable_cycles(&self) -> Vec<Vec<usize>> {
        self.serializable.cycles()
    }

    fn add_serializable(&mut self, from: usize, to: usize) {
        let is_member = |index: usize| {
            self.is_committed[index] && self.history[index].isolation == Isolation::Serializable
        };
        if is_member(from) && is_member(to) {
            self.serializable.add(from, to);
        }
    }

    fn snapshot(&self, place: Place) -> usize {
        let first = self.first_events[place.transaction];
        match self.history[place.transaction].isolation {
            Isolation::ReadCommitted => first + place.operation,
            Isolation::RepeatableRead | Isolation::Serializable => first,
        }
    }

    fn end(&self, transaction: usize) -> usize {
        self.first_events[transaction + 1] - 1
    }
}
