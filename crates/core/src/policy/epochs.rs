//! Policy epochs: the successive policies of a table that is being written to.
//!
//! A policy change is an ordinary transaction, so it is known which changes the writer of each write had seen. The
//! latest of these, in version order, is the write's *epoch*. Only the writes of the latest epoch count for a row, and
//! the policy of that epoch resolves them: a write that had seen a newer policy takes precedence over a write that had
//! not. Like the policies themselves, this is a function of the set of writes, so nodes that know the same writes and
//! changes have the same row, regardless of when the changes arrived.

use super::{Outcome, TablePolicy, Write, settle};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::version::{RowVersion, VersionVector};

/// A change of a table's policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Who changed it and when.
    pub version: RowVersion,
    /// What it was, where it was changed.
    pub before: TablePolicy,
    /// What it is from then on.
    pub after: TablePolicy,
    /// Since all writes to come have seen it: up to where transactions may not have.
    unseen_through: Option<VersionVector>,
}

impl Change {
    /// A change that somebody may not have seen.
    pub fn new(version: RowVersion, before: TablePolicy, after: TablePolicy) -> Self {
        Self { version, before, after, unseen_through: None }
    }
}

/// The changes of one table's policy that a write may still come without.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// The policy before the earliest of them, if an earlier one was forgotten.
    base: Option<TablePolicy>,
    /// The earliest first.
    changes: Vec<Change>,
}

/// The result of resolving all writes to a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyDecision {
    /// They are of a time before any change, when the latest write won and nobody noted them: that is told by the row
    /// that is here.
    Plain,
    /// By this policy.
    By(TablePolicy, Outcome),
}

impl Epochs {
    /// The policy was changed; told twice, it is one change.
    pub fn changed(&mut self, change: Change) {
        if let Err(at) = self.changes.binary_search_by_key(&change.version, |known| known.version) {
            self.changes.insert(at, change);
        }
    }

    /// Whether no change is remembered: then one policy is everybody's.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The first of the changes of an origin that are remembered.
    pub fn first_of(&self, origin: NodeId) -> Option<Lsn> {
        let of_origin = self.changes.iter().filter(|change| change.version.origin == origin);
        of_origin.map(|change| change.version.lsn).min()
    }

    /// How many changes, in their order, lead to the one that the writer had seen: 0 if it had seen none.
    fn epoch(&self, write: &Write<'_>) -> usize {
        let seen = self.changes.iter().rposition(|change| write.covers(change.version));
        seen.map_or(0, |at| at + 1)
    }

    fn policy<'e>(&'e self, epoch: usize, now: &'e TablePolicy) -> &'e TablePolicy {
        match epoch.checked_sub(1).and_then(|at| self.changes.get(at)) {
            Some(change) => &change.after,
            None => {
                let first = self.changes.first().map(|change| &change.before);
                self.base.as_ref().or(first).unwrap_or(now)
            }
        }
    }

    /// Settles as [`settle`] does, where `now` is the policy that the table has if no change is remembered.
    pub fn settle(&self, now: &TablePolicy, writes: &[Write<'_>]) -> PolicyDecision {
        let latest = writes.iter().map(|write| self.epoch(write)).max().unwrap_or(0);
        let table = self.policy(latest, now);
        if latest == 0 && *table == TablePolicy::default() {
            return PolicyDecision::Plain;
        }
        let counts = writes.iter().filter(|write| self.epoch(write) == latest);
        let counts: Vec<Write<'_>> = counts.copied().collect();
        match settle(&table.policy, table.sums(), &counts) {
            Some(outcome) => PolicyDecision::By(table.clone(), outcome),
            None => PolicyDecision::Plain,
        }
    }

    /// Forgets a change when every transaction that had not seen it is stable itself. `now` is up to where transactions
    /// of each origin are known: of those to come all have seen what is stable. Answers the last one that was
    /// forgotten: a write that had not seen it counts nowhere beside one that had.
    pub fn forget(&mut self, stable: &VersionVector, now: &VersionVector) -> Option<RowVersion> {
        let is_past = |change: &Change| {
            let unseen = change.unseen_through.as_ref();
            unseen
                .is_some_and(|unseen| unseen.iter().all(|(origin, lsn)| lsn <= stable.get(origin)))
        };
        let mut last = None;
        while let Some(first) = self.changes.first().filter(|first| is_past(first)) {
            last = Some(first.version);
            self.base = Some(first.after.clone());
            self.changes.remove(0);
        }
        for change in &mut self.changes {
            if change.version.lsn <= stable.get(change.version.origin) {
                change.unseen_through.get_or_insert_with(|| now.clone());
            }
        }
        last
    }
}

#[cfg(test)]
mod tests;
