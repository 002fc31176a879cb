//! Deletes, unique claims or writes by key, as a small log-structured merge tree.
//!
//! Most writers have seen everything that the index holds, and a comparison of positions shows that. So a record is
//! only appended, and is sorted when a lookup needs it or when it moves to a [`Run`] in storage.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::run::{self, Merge, MergedRun, Record, Run};
use super::storage::Overflow;
use super::{Digest, Writer};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::version::VersionVector;

/// How many runs of one level are merged.
const MERGED_RUNS: usize = 16;

/// The records in memory.
#[derive(Clone, Debug, Default)]
struct Memory {
    appended: Vec<Record>,
    sorted: BTreeSet<Record>,
}

impl Memory {
    fn len(&self) -> usize {
        self.appended.len() + self.sorted.len()
    }

    fn to_sorted_vec(&self) -> Vec<Record> {
        let mut records: Vec<_> = self.appended.iter().chain(&self.sorted).copied().collect();
        records.sort_unstable();
        records.dedup();
        records
    }
}

/// See the [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct Index {
    memory: RefCell<Memory>,
    /// No record in memory is later than this.
    newest: VersionVector,
    runs: Vec<Run>,
    /// Transactions whose records are ignored.
    retracted: BTreeSet<(NodeId, Lsn)>,
    /// After a failed write: how many records must be in memory before the next attempt.
    retry_at: usize,
}

impl Index {
    /// The number of records, including pruned ones of runs that still have others.
    pub(super) fn len(&self) -> usize {
        self.memory.borrow().len() + self.runs.iter().map(|run| run.len).sum::<usize>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.memory.borrow().len() == 0
    }

    pub(super) fn insert(&mut self, record: Record, overflow: Option<&Overflow>) {
        let (memory, version) = (self.memory.get_mut(), record.version());
        memory.appended.push(record);
        self.newest.advance(version.origin, version.lsn);
        let Some(overflow) = overflow else { return };
        if memory.len() < overflow.entries_max.max(self.retry_at) {
            return;
        }
        let records = memory.to_sorted_vec();
        match Run::write(records.iter().copied(), records.len(), &*overflow.storage) {
            Some(run) => {
                self.runs.push(run);
                (*memory, self.newest, self.retry_at) = Default::default();
            }
            None => self.retry_at = 2 * memory.len(),
        }
    }

    /// Visits all records of a key.
    pub(super) fn each(&self, key: Digest, mut visit: impl FnMut(Record)) {
        let visit = |record| {
            visit(record);
            false
        };
        self.search(key, |_| Lsn::ZERO, visit);
    }

    /// Whether `accept` holds for a record of the key that the writer had not seen.
    pub(super) fn any_unseen(
        &self,
        key: Digest,
        writer: &Writer<'_>,
        mut accept: impl FnMut(Record) -> bool,
    ) -> bool {
        let accept = |record: Record| !writer.has_seen(&record.version()) && accept(record);
        self.search(key, |origin| writer.seen_through(origin), accept)
    }

    /// Whether `accept` holds for a record of the key whose LSN exceeds `after` of its origin.
    pub(super) fn search(
        &self,
        key: Digest,
        after: impl Fn(NodeId) -> Lsn,
        mut accept: impl FnMut(Record) -> bool,
    ) -> bool {
        let mut accept = |record: Record| !self.is_retracted(&record) && accept(record);
        let is_wanted = |origin: NodeId, after: Lsn| {
            move |record: &Record| {
                let version = record.version();
                record.key == key && version.origin == origin && version.lsn > after
            }
        };
        for (origin, _) in self.newest.iter().filter(|(origin, lsn)| *lsn > after(*origin)) {
            let Memory { appended, sorted } = &mut *self.memory.borrow_mut();
            sorted.extend(appended.drain(..));
            let records = sorted.range(Record::first(key, origin)..).copied();
            if records.take_while(is_wanted(origin, after(origin))).any(&mut accept) {
                return true;
            }
        }
        self.runs.iter().any(|run| {
            run.newest.iter().any(|(origin, newest)| {
                let after = after(origin).max(run.pruned.get(origin));
                newest > after
                    && run
                        .seek(Record::first(key, origin))
                        .take_while(is_wanted(origin, after))
                        .any(&mut accept)
            })
        })
    }

    /// All records, by key.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let records = run::merged(&self.runs, self.memory.borrow().to_sorted_vec());
        records.filter(|record| !self.is_retracted(record))
    }

    /// Ignores the records of a transaction from now on.
    pub(super) fn retract(&mut self, origin: NodeId, lsn: Lsn) {
        self.retracted.insert((origin, lsn));
    }

    fn is_retracted(&self, record: &Record) -> bool {
        let version = record.version();
        self.retracted.contains(&(version.origin, version.lsn))
    }

    /// Removes the records up to these positions.
    pub(super) fn prune(&mut self, stable: &VersionVector) {
        self.retracted.retain(|(origin, lsn)| *lsn > stable.get(*origin));
        let memory = self.memory.get_mut();
        if stable.covers(&self.newest) {
            (*memory, self.newest, self.retry_at) = Default::default();
        } else {
            memory.appended.retain(|record| record.is_after(stable));
            memory.sorted.retain(|record| record.is_after(stable));
        }
        self.runs.retain_mut(|run| {
            run.pruned.merge(stable);
            !run.pruned.covers(&run.newest)
        });
    }

    /// The merge that is due, if any.
    pub(super) fn next_merge(&self, overflow: &Overflow) -> Option<Merge> {
        let of_level = |level: u8| self.runs.iter().filter(move |run| run.level == level);
        let levels = self.runs.iter().map(|run| run.level);
        let level = levels.filter(|level| of_level(*level).count() >= MERGED_RUNS).min()?;
        let inputs = of_level(level).take(MERGED_RUNS).cloned().collect();
        Some(Merge { inputs, storage: overflow.storage.clone() })
    }

    /// Replaces the inputs of a merge by its output, if they are runs of this index.
    pub(super) fn finish_merge(&mut self, MergedRun { inputs, output }: &MergedRun) {
        let is_input = |run: &Run| inputs.iter().any(|input| input.is(run));
        // The newest input has been pruned least, and by positions that apply to all of them.
        let Some(newest) = self.runs.iter().rposition(is_input) else { return };
        let replaced = std::mem::replace(&mut self.runs[newest], output.clone());
        self.runs[newest].pruned = replaced.pruned;
        self.runs.retain(|run| !is_input(run) && !run.pruned.covers(&run.newest));
    }
}
