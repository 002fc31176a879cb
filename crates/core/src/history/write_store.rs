//! Stores the writes to tables with a conflict policy within the memory limit.
//!
//! Nothing is modified in place. Each origin has a [`WriteLog`], and an [`Index`] leads from a row to its entries. What
//! happens to a write afterwards is recorded separately, and applied when the write is read.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;

use super::index::Index;
use super::run::{Merge, MergedRun, Record};
use super::storage::Overflow;
use super::write_log::{Entry, WriteLog};
use super::{Digest, KnownWrite};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::policy::Effect;
use crate::version::{RowVersion, VersionVector};

/// An event that affects the writes to one table.
#[derive(Clone, Debug)]
pub(super) enum TableEvent {
    /// This truncate removed the rows of the writes up to these positions.
    Truncated(RowVersion, VersionVector),
    /// This change of the policy is pruned, and with it the writes that had not seen it.
    PolicyPruned(RowVersion),
}

/// The end of each log.
type LogEnds = BTreeMap<NodeId, u64>;

/// See the [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct WriteStore {
    logs: BTreeMap<NodeId, WriteLog>,
    /// The entries by row. The `row` of a record holds the entry's offset.
    entries: Index,
    /// By row, the version up to which an origin's writes are pruned, although its log still has them. The `row` of a
    /// record holds the end of the log at that time: later entries are not affected.
    pruned: Index,
    /// By table, with the end of each log at the time of the event.
    events: BTreeMap<Digest, Vec<(TableEvent, LogEnds)>>,
}

impl WriteStore {
    pub(super) fn len(&self) -> usize {
        self.logs.values().map(WriteLog::len).sum()
    }

    pub(super) fn push(&mut self, entry: &Entry, overflow: Option<&Overflow>) {
        let version = entry.write.version;
        let log = self.logs.entry(version.origin).or_insert_with(|| WriteLog::new(version.origin));
        let offset = Digest(log.push(entry, overflow).into());
        self.entries.insert(Record::new(entry.row, offset, version), overflow);
    }

    /// Records an event, which affects the entries that exist now.
    pub(super) fn record(&mut self, table: Digest, event: TableEvent) {
        if self.len() > 0 {
            let ends = self.logs.iter().map(|(origin, log)| (*origin, log.end())).collect();
            self.events.entry(table).or_default().push((event, ends));
        }
    }

    /// Ignores the writes and the truncates of a transaction from now on.
    pub(super) fn retract(&mut self, origin: NodeId, lsn: Lsn) {
        self.entries.retract(origin, lsn);
        for events in self.events.values_mut() {
            events.retain(|(event, _)| match event {
                TableEvent::Truncated(by, _) => (by.origin, by.lsn) != (origin, lsn),
                TableEvent::PolicyPruned(_) => true,
            });
        }
    }

    /// Whether the row has a write whose LSN exceeds `after` of its origin.
    pub(super) fn any(&self, row: Digest, after: impl Fn(NodeId) -> Lsn) -> bool {
        self.search(row, after, |version, offset| self.get(version.origin, offset).is_some())
    }

    /// The writes to a row whose LSN exceeds `after` of their origin, in the order of their versions.
    pub(super) fn read(&self, row: Digest, after: impl Fn(NodeId) -> Lsn) -> Vec<KnownWrite> {
        self.combined(row, after, |_| true).into_values().map(|entry| entry.write).collect()
    }

    /// One write to a row.
    pub(super) fn find(&self, row: Digest, version: RowVersion) -> Option<Entry> {
        let after = |origin| match origin == version.origin {
            true => Lsn(version.lsn.0.saturating_sub(1)),
            false => Lsn(u64::MAX),
        };
        self.combined(row, after, |other| other == version).remove(&version)
    }

    /// The rows that several origins have written, each with the last version of each origin.
    pub(super) fn shared_rows(&self) -> impl Iterator<Item = (Digest, Vec<RowVersion>)> {
        let mut records = self.entries.records().peekable();
        let rows = std::iter::from_fn(move || {
            let first = records.next()?;
            let mut last = vec![first.version()];
            while let Some(record) = records.next_if(|record| record.key == first.key) {
                last.push(record.version());
                last.dedup_by_key(|version| version.origin);
            }
            Some((first.key, last))
        });
        rows.filter(|(_, last)| last.len() > 1)
    }

    /// The least LSN of the origin's entries.
    pub(super) fn least(&self, origin: NodeId) -> Option<Lsn> {
        self.logs.get(&origin)?.least()
    }

    /// Removes at most `max` entries from the start of the logs, as far as [`crate::policy::forgettable`] allows.
    /// Returns whether more can be removed.
    pub(super) fn prune(
        &mut self,
        (stable, applied): (&VersionVector, &VersionVector),
        max: usize,
        overflow: Option<&Overflow>,
    ) -> bool {
        let (mut left, mut has_more) = (max, false);
        for origin in self.logs.keys().copied().collect::<Vec<_>>() {
            while let Some(first) = self.logs[&origin].first()
                && first.write.version.lsn <= stable.get(origin)
            {
                has_more |= left == 0;
                if has_more || !self.prune_row(first, stable, applied, overflow) {
                    break;
                }
                left -= 1;
                self.logs.entry(origin).and_modify(WriteLog::remove_first);
            }
        }
        let removed = |(origin, log): (&NodeId, &WriteLog)| {
            (*origin, log.least().map_or(log.last(), |least| Lsn(least.0.saturating_sub(1))))
        };
        let removed = self.logs.iter().map(removed).collect();
        self.entries.prune(&removed);
        self.pruned.prune(&removed);
        self.events.retain(|_, events| {
            events.retain(|(_, ends)| ends.iter().any(|(of, end)| self.logs[of].start() < *end));
            !events.is_empty()
        });
        has_more
    }

    pub(super) fn next_merge(&self, overflow: &Overflow) -> Option<Merge> {
        self.entries.next_merge(overflow).or_else(|| self.pruned.next_merge(overflow))
    }

    pub(super) fn finish_merge(&mut self, merged: &MergedRun) {
        self.entries.finish_merge(merged);
        self.pruned.finish_merge(merged);
    }

    /// Prunes the writes to the row of the first entry of a log. Returns whether that entry may be removed.
    fn prune_row(
        &mut self,
        first: Entry,
        stable: &VersionVector,
        applied: &VersionVector,
        overflow: Option<&Overflow>,
    ) -> bool {
        let (row, version) = (first.row, first.write.version);
        let start = self.logs[&version.origin].start();
        if is_pruned(&self.pruned_of(row), version, start) || self.amended(first, start).is_none() {
            return true;
        }
        let kept_from = self.first_kept(row, stable, applied);
        let is_kept = |version: RowVersion| kept_from.is_some_and(|kept| version >= kept);
        let mut last = BTreeMap::<NodeId, RowVersion>::new();
        self.each(row, |other, offset| {
            // The removal of the first entry needs no record.
            if !is_kept(other) && (other, offset) != (version, start) {
                let last = last.entry(other.origin).or_insert(other);
                *last = other.max(*last);
            }
        });
        for (origin, last) in last {
            let end = Digest(self.logs[&origin].end().into());
            self.pruned.insert(Record::new(row, end, last), overflow);
        }
        !is_kept(version)
    }

    /// The earliest write to a row that must be kept. This is the rule of [`crate::policy::forgettable`], evaluated in
    /// passes over the index, because a row can have more writes than fit into memory.
    fn first_kept(
        &self,
        row: Digest,
        stable: &VersionVector,
        applied: &VersionVector,
    ) -> Option<RowVersion> {
        if !self.search(row, |origin| stable.get(origin), |_, _| true) {
            return None;
        }
        let mut latest = None;
        self.each(row, |version, _| {
            latest = latest.max((version.lsn <= applied.get(version.origin)).then_some(version));
        });
        // Writes that are stable, and were seen by the latest applied write and by all later ones.
        let mut past = stable.clone();
        self.each(row, |version, offset| {
            if latest.is_some_and(|latest| version >= latest) {
                let mut seen = self.logs[&version.origin].get(offset).write.vector;
                seen.remove(version.origin);
                seen.advance(version.origin, version.lsn);
                past =
                    past.iter().map(|(origin, lsn)| (origin, lsn.min(seen.get(origin)))).collect();
            }
        });
        let mut first = latest;
        self.each(row, |version, _| {
            if latest.is_none() || version.lsn > past.get(version.origin) {
                first = Some(first.map_or(version, |first| first.min(version)));
            }
        });
        first
    }

    /// The `wanted` writes to a row. All changes of the row by one transaction are one write.
    fn combined(
        &self,
        row: Digest,
        after: impl Fn(NodeId) -> Lsn,
        wanted: impl Fn(RowVersion) -> bool,
    ) -> BTreeMap<RowVersion, Entry> {
        let mut places = Vec::new();
        self.search(row, after, |version, offset| {
            places.extend(wanted(version).then_some((version.origin, offset)));
            false
        });
        places.sort_unstable();
        let mut writes = BTreeMap::new();
        for mut entry in places.into_iter().filter_map(|(origin, offset)| self.get(origin, offset))
        {
            let mut earlier = match writes.entry(entry.write.version) {
                Slot::Occupied(earlier) => earlier,
                Slot::Vacant(slot) => {
                    slot.insert(entry);
                    continue;
                }
            };
            let KnownWrite { effect, changed, .. } = &mut earlier.get_mut().write;
            if entry.replaces || (*effect, entry.write.effect) != (Effect::Insert, Effect::Update) {
                entry.write.changed.append(changed);
                earlier.insert(entry);
            }
        }
        writes
    }

    fn get(&self, origin: NodeId, offset: u64) -> Option<Entry> {
        self.amended(self.logs[&origin].get(offset), offset)
    }

    /// The entry at this offset after the events of its table, unless one has pruned it.
    fn amended(&self, mut entry: Entry, offset: u64) -> Option<Entry> {
        let RowVersion { origin, lsn, .. } = entry.write.version;
        let events = self.events.get(&entry.table).into_iter().flatten();
        for (event, _) in events.filter(|(_, ends)| ends.get(&origin) > Some(&offset)) {
            match event {
                TableEvent::Truncated(_, seen) => {
                    entry.write.truncated |= seen.includes(origin, lsn)
                }
                TableEvent::PolicyPruned(change) if entry.write.as_write().covers(*change) => {}
                TableEvent::PolicyPruned(_) => return None,
            }
        }
        Some(entry)
    }

    /// Visits the version and the offset of each entry of a row.
    fn each(&self, row: Digest, mut visit: impl FnMut(RowVersion, u64)) {
        let visit = |version, offset| {
            visit(version, offset);
            false
        };
        self.search(row, |_| Lsn::ZERO, visit);
    }

    /// Whether `accept` holds for the version and offset of an entry of the row whose LSN exceeds `after`.
    fn search(
        &self,
        row: Digest,
        after: impl Fn(NodeId) -> Lsn,
        mut accept: impl FnMut(RowVersion, u64) -> bool,
    ) -> bool {
        let mut pruned = None;
        self.entries.search(row, after, |record| {
            let (version, offset) = (record.version(), record.row.0 as u64);
            offset >= self.logs[&version.origin].start()
                && !is_pruned(pruned.get_or_insert_with(|| self.pruned_of(row)), version, offset)
                && accept(version, offset)
        })
    }

    fn pruned_of(&self, row: Digest) -> Vec<Record> {
        let mut records = Vec::new();
        self.pruned.each(row, |record| records.push(record));
        records
    }
}

fn is_pruned(pruned: &[Record], version: RowVersion, offset: u64) -> bool {
    pruned.iter().any(|record| {
        let last = record.version();
        last.origin == version.origin && version <= last && u128::from(offset) < record.row.0
    })
}
