//! Writes to rows of tables with a non-default policy, which resolves all writes to a row together.

use std::collections::BTreeSet;

use super::write_log::Entry;
use super::write_store::TableEvent;
use super::{Digest, History, Writer};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::policy::{Effect, Write};
use crate::version::{RowVersion, VersionVector};

/// A truncate of a table, which removed the writes that it had seen.
#[derive(Clone, Debug)]
pub(super) struct Truncate {
    pub(super) version: RowVersion,
    pub(super) vector: VersionVector,
}

impl Truncate {
    /// The positions up to which the truncate removed the rows of other transactions.
    fn removed(&self) -> VersionVector {
        let mut removed = self.vector.clone();
        removed.remove(self.version.origin);
        removed.advance(self.version.origin, Lsn(self.version.lsn.0.saturating_sub(1)));
        removed
    }

    /// Whether every future transaction has seen the truncate.
    pub(super) fn is_stable(&self, stable: &VersionVector) -> bool {
        self.version.lsn <= stable.get(self.version.origin)
    }
}

/// A write to a row of a table with a non-default policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownWrite {
    /// The writer and its commit time.
    pub version: RowVersion,
    /// The transactions of other nodes that the writer had seen.
    pub vector: VersionVector,
    /// The kind of write.
    pub effect: Effect,
    /// The columns that were changed.
    pub changed: BTreeSet<u16>,
    /// Whether the write is local, or has been resolved against the writes known at the time. A concurrent write that
    /// becomes known later is not reflected yet.
    pub settled: bool,
    /// Whether a truncate had seen the write, and so removed its row.
    pub truncated: bool,
}

impl KnownWrite {
    /// A pruned write, whose vector and changed columns are no longer known.
    pub fn forgotten(version: RowVersion, effect: Effect) -> Self {
        let (vector, changed) = (VersionVector::new(), BTreeSet::new());
        Self { version, vector, effect, changed, settled: true, truncated: false }
    }

    /// The position up to which this write covers the writes of an origin.
    fn seen_through(&self, origin: NodeId) -> Lsn {
        if origin == self.version.origin { self.version.lsn } else { self.vector.get(origin) }
    }

    /// The write as input for a policy.
    pub fn as_write(&self) -> Write<'_> {
        let Self { version, vector, effect, changed, .. } = self;
        Write { version: *version, ran_on: version.origin, seen: vector, effect: *effect, changed }
    }
}

impl History {
    /// Records a write to a table with a non-default policy. Returns whether the row has a known write that this one
    /// had not seen. All changes of one row by one transaction count as one write.
    pub fn wrote(&mut self, table: Digest, row: Digest, mut write: KnownWrite) -> bool {
        let version = write.version;
        let truncates = self.truncates.get(&table).map(Vec::as_slice).unwrap_or_default();
        write.truncated |= truncates
            .iter()
            .any(|truncate| truncate.removed().includes(version.origin, version.lsn));
        let unseen = self.writes.any(row, |origin| write.seen_through(origin));
        self.writes.push(&Entry { table, row, write, replaces: false }, self.overflow.as_ref());
        unseen
    }

    /// Marks a write to a table with a non-default policy as resolved against the known writes, or as unresolved.
    pub fn set_settled(&mut self, row: Digest, version: RowVersion, settled: bool) {
        if let Some(mut entry) = self.writes.find(row, version)
            && entry.write.settled != settled
        {
            (entry.write.settled, entry.replaces) = (settled, true);
            self.writes.push(&entry, self.overflow.as_ref());
        }
    }

    /// Whether the row has a write that `writer` had not seen and that has already been resolved without `writer`.
    pub fn missed(&self, row: Digest, writer: &Writer<'_>) -> bool {
        self.writes_unseen(row, writer).iter().any(|known| known.settled)
    }

    /// The retained writes to a row of a table with a non-default policy, earliest first.
    pub fn writes(&self, row: Digest) -> Vec<KnownWrite> {
        self.writes.read(row, |_| Lsn::ZERO)
    }

    /// The subset of [`Self::writes`] that the writer had not seen. The others are not read.
    pub fn writes_unseen(&self, row: Digest, writer: &Writer<'_>) -> Vec<KnownWrite> {
        let mut writes = self.writes.read(row, |origin| writer.seen_through(origin));
        writes.retain(|write| !writer.has_seen(&write.version));
        writes
    }

    /// Whether [`Self::writes`] includes this version.
    pub fn has_write(&self, row: Digest, version: RowVersion) -> bool {
        self.writes.find(row, version).is_some()
    }

    /// Records a truncate, which removes the rows of the writes that it had seen, including writes recorded later.
    pub fn truncated(&mut self, table: Digest, writer: &Writer<'_>) {
        let truncate = Truncate { version: writer.version, vector: writer.vector.clone() };
        // The event affects only the writes recorded so far, which include the earlier ones of its own transaction.
        let mut removed = truncate.removed();
        removed.advance(writer.version.origin, writer.version.lsn);
        self.writes.record(table, TableEvent::Truncated(truncate.version, removed));
        let truncates = self.truncates.entry(table).or_default();
        if truncates.iter().all(|known| known.version != truncate.version) {
            truncates.push(truncate);
        }
    }

    /// The rows that, after startup, may not reflect all their writes because the latest write is concurrent with
    /// another. Each is returned with its latest write.
    ///
    /// `cut` is the position up to which the spools have been pruned. A write that had not seen `cut` was checked
    /// before that pruning, and the writes that it conflicted with may be missing.
    pub fn uncertain(&self, cut: &VersionVector) -> Vec<(Digest, RowVersion)> {
        let latest = |(row, last): (Digest, Vec<RowVersion>)| {
            let last = last.into_iter().filter_map(|version| self.writes.find(row, version));
            let latest = last.map(|entry| entry.write).max_by_key(|write| write.version)?;
            let unseen = self.writes.read(row, |origin| latest.seen_through(origin));
            let met = unseen.iter().any(|other| !other.as_write().covers(latest.version));
            let version = latest.version;
            let has_seen = |(origin, lsn)| match origin == version.origin {
                true => version.lsn > lsn,
                false => latest.vector.get(origin) >= lsn,
            };
            (met && cut.iter().all(has_seen)).then_some((row, version))
        };
        self.writes.shared_rows().filter_map(latest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{OTHER, ROW, commit, node, vector, version};
    use super::*;
    use crate::policy::{Outcome, Policy, PolicyDecision, TablePolicy};

    const TABLE: Digest = Digest(10);

    /// An insert of `origin` that had seen `vector`. Its LSN is also its commit time.
    fn wrote(
        history: &mut History,
        row: Digest,
        (origin, lsn): (u16, u64),
        vector: &VersionVector,
    ) -> bool {
        let version = at(origin, lsn);
        let (vector, changed, truncated) = (vector.clone(), BTreeSet::new(), false);
        let effect = Effect::Insert;
        let write = KnownWrite { version, vector, effect, changed, settled: true, truncated };
        history.wrote(TABLE, row, write)
    }

    fn at(origin: u16, lsn: u64) -> RowVersion {
        version(origin, lsn, i64::try_from(lsn).unwrap_or(i64::MAX))
    }

    /// Which of the retained writes to a row a truncate has removed.
    fn removed(history: &History, row: Digest) -> Vec<bool> {
        history.writes(row).iter().map(|write| write.truncated).collect()
    }

    #[test]
    fn a_concurrent_write_discovered_after_resolution_is_reported_as_missed() {
        let mut history = History::new(10);
        let unaware = vector(&[]);
        let local = Writer { version: at(1, 8), vector: &unaware };
        assert!(!wrote(&mut history, ROW, (2, 7), &unaware));
        assert!(history.missed(ROW, &local) && !history.missed(OTHER, &local));
        history.set_settled(ROW, at(2, 7), false);
        assert!(!history.missed(ROW, &local), "it will be decided upon with both");
        history.set_settled(ROW, at(2, 7), true);
        let aware = vector(&[(2, 7)]);
        assert!(!history.missed(ROW, &Writer { version: local.version, vector: &aware }));
    }

    #[test]
    fn a_truncate_removes_the_writes_it_had_seen_in_either_arrival_order() {
        let mut history = History::new(10);
        let (unaware, of_two) = (vector(&[]), vector(&[(2, 7)]));
        wrote(&mut history, ROW, (1, 5), &unaware);
        wrote(&mut history, ROW, (2, 7), &unaware);
        history.truncated(TABLE, &Writer { version: at(1, 9), vector: &of_two });
        wrote(&mut history, ROW, (2, 8), &unaware);
        assert_eq!(removed(&history, ROW), [true, true, false]);
        for write in [(2, 6), (3, 6), (1, 8), (1, 9)] {
            wrote(&mut history, OTHER, write, &unaware);
        }
        assert_eq!(removed(&history, OTHER), [true, false, true, false], "by version");
        history.truncated(Digest(11), &Writer { version: at(3, 99), vector: &vector(&[(2, 99)]) });
        assert_eq!(removed(&history, ROW), [true, true, false], "of another table");
        // No write that the truncate had seen can still arrive.
        history.forget(&vector(&[(1, 9)]), usize::MAX);
        wrote(&mut history, Digest(12), (2, 5), &unaware);
        assert_eq!(removed(&history, Digest(12)), [false]);
    }

    #[test]
    fn a_truncate_removes_a_write_that_it_had_seen_as_another_copy() {
        let (mut history, unaware) = (History::new(10), vector(&[]));
        let mut seen = vector(&[(3, 4)]);
        seen.include(node(2), Lsn(7));
        wrote(&mut history, ROW, (2, 6), &unaware);
        wrote(&mut history, ROW, (2, 7), &unaware);
        history.truncated(TABLE, &Writer { version: at(1, 9), vector: &seen });
        wrote(&mut history, OTHER, (2, 7), &unaware);
        assert_eq!(removed(&history, ROW), [false, true]);
        assert_eq!(removed(&history, OTHER), [true]);
    }

    #[test]
    fn origin_wins_chooses_the_same_write_whichever_copy_was_applied() {
        let unaware = vector(&[]);
        // The transaction ran on node 1, and node 2 is its substitute. Node 3 wrote concurrently and later.
        for (preferred, is_kept) in [(1, true), (2, false)] {
            for copy in [(1, 5), (2, 5)] {
                let mut history = History::new(10);
                history.published(node(copy.0), Lsn(copy.1), node(1));
                wrote(&mut history, ROW, copy, &unaware);
                wrote(&mut history, ROW, (3, 8), &unaware);
                // The copy is stable, but the conflicting write is not.
                history.forget(&vector(&[copy]), usize::MAX);
                let known = history.writes(ROW);
                let writes: Vec<_> = known.iter().map(KnownWrite::as_write).collect();
                let policy = Policy::OriginWins(node(preferred));
                let table = TablePolicy { policy, delta: BTreeSet::new() };
                let winner = if is_kept { at(copy.0, copy.1) } else { at(3, 8) };
                let expected = PolicyDecision::By(table.clone(), Outcome::As(winner));
                assert_eq!(history.rule(TABLE, &table, &writes), expected, "{copy:?}");
            }
        }
    }

    #[test]
    fn concurrent_writes_are_uncertain_after_startup_unless_the_history_is_incomplete() {
        let mut history = History::new(10);
        let unaware = vector(&[]);
        wrote(&mut history, ROW, (1, 5), &unaware);
        wrote(&mut history, OTHER, (1, 5), &unaware);
        wrote(&mut history, OTHER, (2, 7), &vector(&[(1, 5)]));
        let nothing = VersionVector::new();
        assert!(history.uncertain(&nothing).is_empty(), "each had seen the one before");
        wrote(&mut history, ROW, (2, 7), &vector(&[(1, 4)]));
        assert_eq!(history.uncertain(&nothing), [(ROW, at(2, 7))]);
        assert_eq!(history.uncertain(&vector(&[(1, 4), (2, 6)])), [(ROW, at(2, 7))]);
        assert!(history.uncertain(&vector(&[(3, 1)])).is_empty(), "of node 3 writes are cut off");
    }

    #[test]
    fn a_write_and_its_spool_are_retained_as_long_as_concurrent_writes() {
        let mut history = History::new(10);
        let unaware = vector(&[]);
        wrote(&mut history, OTHER, (1, 4), &unaware);
        wrote(&mut history, ROW, (1, 5), &unaware);
        wrote(&mut history, ROW, (2, 7), &unaware);
        wrote(&mut history, Digest(12), (1, 6), &unaware);
        history.stable(node(1), &vector(&[(2, 7)]), [node(2)].into_iter());
        let stable = vector(&[(1, 6)]);
        assert!(!history.forget(&stable, usize::MAX));
        assert!(history.writes(OTHER).is_empty(), "nobody can meet it");
        assert_eq!(history.writes(ROW).len(), 2, "what comes is settled with both");
        assert_eq!(history.writes(Digest(12)).len(), 1, "behind what stays");
        assert_eq!(history.dispensable(&stable), vector(&[(1, 4)]));
        let stable = vector(&[(1, 6), (2, 7)]);
        assert!(!history.forget(&stable, usize::MAX));
        assert!(history.writes(ROW).is_empty() && history.writes(Digest(12)).is_empty());
        assert_eq!(history.dispensable(&stable), stable);
    }

    #[test]
    fn a_write_covered_by_all_later_writes_is_pruned_individually() {
        let mut history = History::new(10);
        wrote(&mut history, ROW, (1, 5), &vector(&[]));
        wrote(&mut history, ROW, (2, 7), &vector(&[(1, 5)]));
        let seen = vector(&[(1, 5)]);
        history.committed(node(2), commit(7, 7), &seen);
        history.committed(node(3), commit(1, 7), &seen);
        let members = [node(2), node(3)].into_iter();
        let stable = history.stable(node(1), &vector(&[(2, 7), (3, 1)]), members);
        history.forget(&stable, usize::MAX);
        let left: Vec<_> = history.writes(ROW).iter().map(|write| write.version).collect();
        assert_eq!(left, [at(2, 7)]);
    }
}
