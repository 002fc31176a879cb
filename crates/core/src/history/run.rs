//! Sorted runs: immutable sequences of index records in [`Storage`], and how they are merged.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use super::Digest;
use super::storage::{Extent, Storage, field};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::version::{RowVersion, VersionVector};

/// The size of an encoded record.
const RECORD_BYTES: usize = 50;
/// How many records a lookup reads at a time.
const LOOKUP_RECORDS: usize = 128;
/// How many records are written, or read by a scan, at a time.
const SCAN_RECORDS: usize = 1024;
/// How many samples of a run stay in memory, whatever its length.
const SAMPLES_MAX: usize = 1024;

/// A write that concerns a key. The order puts an origin's latest write first, so that a search for unseen writes ends
/// at the first one that was seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    /// The deleted row, or the unique value.
    pub(super) key: Digest,
    origin: NodeId,
    lsn: Reverse<Lsn>,
    time: Timestamp,
    /// The row that was written, unless the owner of the index gives it another meaning.
    pub(super) row: Digest,
}

impl Record {
    pub(super) fn new(key: Digest, row: Digest, version: RowVersion) -> Self {
        let RowVersion { commit_time: time, origin, lsn } = version;
        Self { key, origin, lsn: Reverse(lsn), time, row }
    }

    /// A bound that precedes all records of this key and origin.
    pub(super) fn first(key: Digest, origin: NodeId) -> Self {
        Self { key, origin, lsn: Reverse(Lsn(u64::MAX)), time: Timestamp(i64::MIN), row: Digest(0) }
    }

    pub(super) fn version(&self) -> RowVersion {
        RowVersion { commit_time: self.time, origin: self.origin, lsn: self.lsn.0 }
    }

    /// Whether the write lies beyond these positions.
    pub(super) fn is_after(&self, positions: &VersionVector) -> bool {
        self.lsn.0 > positions.get(self.origin)
    }

    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.key.0.to_le_bytes());
        bytes.extend(self.origin.get().to_le_bytes());
        bytes.extend(self.lsn.0.0.to_le_bytes());
        bytes.extend(self.time.0.to_le_bytes());
        bytes.extend(self.row.0.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Self {
        let origin = NodeId::new(u16::from_le_bytes(field(bytes, 16)));
        Self {
            key: Digest(u128::from_le_bytes(field(bytes, 0))),
            origin: origin.expect("the storage returns the bytes that were written"),
            lsn: Reverse(Lsn(u64::from_le_bytes(field(bytes, 18)))),
            time: Timestamp(i64::from_le_bytes(field(bytes, 26))),
            row: Digest(u128::from_le_bytes(field(bytes, 34))),
        }
    }
}

/// Records in storage, in ascending order.
#[derive(Clone, Debug)]
pub(super) struct Run {
    extent: Arc<dyn Extent>,
    pub(super) len: usize,
    /// Every `stride`th record.
    samples: Arc<[Record]>,
    stride: usize,
    /// The latest write of each origin.
    pub(super) newest: VersionVector,
    /// Records up to these positions are ignored.
    pub(super) pruned: VersionVector,
    /// How many merges its records have gone through.
    pub(super) level: u8,
}

impl Run {
    /// Stores at most `len_max` sorted records; `None` if there is no space.
    pub(super) fn write(
        records: impl Iterator<Item = Record>,
        len_max: usize,
        storage: &dyn Storage,
    ) -> Option<Self> {
        let extent = storage.allocate((len_max * RECORD_BYTES) as u64)?;
        let stride = len_max.div_ceil(SAMPLES_MAX).max(1);
        let (mut samples, mut newest, mut len) = (Vec::new(), VersionVector::new(), 0);
        let (mut records, mut bytes) = (records.peekable(), Vec::new());
        while records.peek().is_some() {
            let offset = (len * RECORD_BYTES) as u64;
            bytes.clear();
            for record in records.by_ref().take(SCAN_RECORDS) {
                samples.extend((len % stride == 0).then_some(record));
                newest.advance(record.origin, record.lsn.0);
                record.encode(&mut bytes);
                len += 1;
            }
            extent.write(offset, &bytes).then_some(())?;
        }
        let (samples, pruned) = (samples.into(), VersionVector::new());
        Some(Self { extent, len, samples, stride, newest, pruned, level: 0 })
    }

    /// Whether both are clones of one run.
    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.extent, &other.extent)
    }

    /// The records from `bound` on, including pruned ones.
    pub(super) fn seek(&self, bound: Record) -> impl Iterator<Item = Record> {
        let sample = self.samples.partition_point(|sample| *sample < bound);
        let mut low = sample.saturating_sub(1) * self.stride;
        let mut high = (sample * self.stride).min(self.len);
        while high - low > LOOKUP_RECORDS {
            let middle = low.midpoint(high);
            match self.read(middle, 1).next().is_some_and(|record| record < bound) {
                true => low = middle,
                false => high = middle,
            }
        }
        self.scan(low, LOOKUP_RECORDS).skip_while(move |record| *record < bound)
    }

    fn scan(&self, start: usize, at_a_time: usize) -> impl Iterator<Item = Record> {
        (start..self.len).step_by(at_a_time).flat_map(move |start| self.read(start, at_a_time))
    }

    fn read(&self, start: usize, count: usize) -> impl Iterator<Item = Record> + use<> {
        let count = count.min(self.len - start);
        let mut bytes = vec![0; count * RECORD_BYTES];
        self.extent.read((start * RECORD_BYTES) as u64, &mut bytes);
        (0..count).map(move |index| Record::decode(&bytes[index * RECORD_BYTES..]))
    }
}

/// The records of the runs that are not pruned, and the sorted `others`, in ascending order.
pub(super) fn merged(runs: &[Run], others: Vec<Record>) -> impl Iterator<Item = Record> {
    let mut sources: Vec<Box<dyn Iterator<Item = Record>>> = vec![Box::new(others.into_iter())];
    for run in runs {
        let records = run.scan(0, SCAN_RECORDS).filter(|record| record.is_after(&run.pruned));
        sources.push(Box::new(records));
    }
    let heads = sources.iter_mut().enumerate();
    let mut heads: BinaryHeap<_> =
        heads.filter_map(|(index, source)| Some(Reverse((source.next()?, index)))).collect();
    std::iter::from_fn(move || {
        let Reverse((record, index)) = heads.pop()?;
        heads.extend(sources[index].next().map(|next| Reverse((next, index))));
        Some(record)
    })
}

/// Runs that are due to be merged, so that a lookup has fewer runs to search. Merging needs no access to the history.
#[derive(Debug)]
pub struct Merge {
    pub(super) inputs: Vec<Run>,
    pub(super) storage: Arc<dyn Storage>,
}

/// The result of a [`Merge`], for [`History::finish_merge`](super::History::finish_merge).
#[derive(Debug)]
pub struct MergedRun {
    pub(super) inputs: Vec<Run>,
    pub(super) output: Run,
}

impl Merge {
    /// Reads and writes all records of the runs; `None` if there is no space.
    pub fn run(self) -> Option<MergedRun> {
        let Self { inputs, storage } = self;
        let len_max = inputs.iter().map(|run| run.len).sum();
        let output = Run::write(merged(&inputs, Vec::new()), len_max, &*storage)?;
        let level = inputs.iter().map(|run| run.level).max()?.saturating_add(1);
        Some(MergedRun { inputs, output: Run { level, ..output } })
    }
}
