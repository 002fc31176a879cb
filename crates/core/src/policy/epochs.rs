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
    /// The writer of the change and its commit time.
    pub version: RowVersion,
    /// The previous policy on the node that made the change.
    pub before: TablePolicy,
    /// The new policy.
    pub after: TablePolicy,
    /// Set once all future writes have seen the change: the positions up to which transactions may not have seen it.
    unseen_through: Option<VersionVector>,
}

impl Change {
    /// A change that some node may not have seen.
    pub fn new(version: RowVersion, before: TablePolicy, after: TablePolicy) -> Self {
        Self { version, before, after, unseen_through: None }
    }
}

/// The changes of one table's policy that a future write may not have seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// The policy before the earliest retained change, if an earlier change was pruned.
    base: Option<TablePolicy>,
    /// The earliest first.
    changes: Vec<Change>,
}

/// The result of resolving all writes to a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyDecision {
    /// The writes predate every change, when last write wins applied and writes were not recorded. The local row holds
    /// the result.
    Plain,
    /// The result under this policy.
    By(TablePolicy, Outcome),
}

impl Epochs {
    /// Records a policy change. Recording it again has no effect.
    pub fn changed(&mut self, change: Change) {
        if let Err(at) = self.changes.binary_search_by_key(&change.version, |known| known.version) {
            self.changes.insert(at, change);
        }
    }

    /// Whether no change is retained, which means that all nodes have the same policy.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The first retained change of an origin.
    pub fn first_of(&self, origin: NodeId) -> Option<Lsn> {
        let of_origin = self.changes.iter().filter(|change| change.version.origin == origin);
        of_origin.map(|change| change.version.lsn).min()
    }

    /// The number of changes up to the latest one that the writer had seen; 0 if it had seen none.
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

    /// Resolves writes like [`settle`]. `now` is the table's policy if no change is retained.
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

    /// Prunes a change once every transaction that had not seen it is stable. `now` has the last known position of each
    /// origin; all later transactions have seen the stable writes. Returns the last pruned change: a write that had not
    /// seen it never counts against a write that had.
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
