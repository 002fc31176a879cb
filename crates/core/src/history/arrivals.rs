//! Rows that remote transactions inserted on this node and that decoding of the local WAL has not reached yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Digest, Writer};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::version::{RowVersion, VersionVector};

/// The inserted rows. Every applied insert is recorded, but only deletes look rows up, so new entries are sorted only
/// when a delete needs them.
#[derive(Clone, Debug, Default)]
pub(super) struct RemoteInserts {
    max: usize,
    count: usize,
    /// By origin, in the order of its commits.
    queues: BTreeMap<NodeId, Queue>,
    /// The queue entries that have been sorted.
    sorted: BTreeSet<(Digest, RowVersion)>,
    /// For each origin, the position up to which inserts were not recorded because the limit was exceeded.
    unknown: VersionVector,
}

#[derive(Clone, Debug, Default)]
struct Queue {
    rows: VecDeque<(Digest, RowVersion)>,
    /// The number of leading entries that have been sorted.
    sorted: usize,
}

impl RemoteInserts {
    /// Tracks at most `max` rows.
    pub(super) fn new(max: usize) -> Self {
        Self { max, ..Self::default() }
    }

    /// The number of tracked rows.
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// For each origin, the last transaction with rows that exceeded the limit.
    pub(super) fn unknown(&self) -> &VersionVector {
        &self.unknown
    }

    pub(super) fn push(&mut self, row: Digest, version: RowVersion) {
        if self.count >= self.max {
            self.unknown.advance(version.origin, version.lsn);
            return;
        }
        self.queues.entry(version.origin).or_default().rows.push_back((row, version));
        self.count += 1;
    }

    /// Records that the local WAL has been decoded up to the apply of the transaction `through` of `origin`.
    pub(super) fn decoded(&mut self, origin: NodeId, through: Lsn) {
        if let Some(queue) = self.queues.get_mut(&origin) {
            while let Some(&row) = queue.rows.front().filter(|(_, version)| version.lsn <= through)
            {
                queue.rows.pop_front();
                self.count -= 1;
                if queue.sorted > 0 {
                    queue.sorted -= 1;
                    self.sorted.remove(&row);
                }
            }
        }
        if !self.unknown.is_empty() && self.unknown.get(origin) <= through {
            self.unknown = self.unknown.iter().filter(|(node, _)| *node != origin).collect();
        }
    }

    /// Whether a version of the row older than `version` may have been inserted.
    pub(super) fn may_have_older(&mut self, row: Digest, version: RowVersion) -> bool {
        self.sort();
        let before = self.sorted.range(..(row, version)).next_back();
        before.is_some_and(|(arrived, _)| *arrived == row) || !self.unknown.is_empty()
    }

    /// For each origin, the last transaction that may have inserted a version of the row older than `version`.
    pub(super) fn older(&mut self, row: Digest, version: RowVersion) -> VersionVector {
        self.sort();
        let mut older = self.unknown.clone();
        let arrived = self.sorted.range(..(row, version)).rev();
        for (_, arrived) in arrived.take_while(|(arrived, _)| *arrived == row) {
            older.advance(arrived.origin, arrived.lsn);
        }
        older
    }

    /// Like [`Self::older`], for the recorded inserts that `writer` had not seen.
    pub(super) fn older_unseen(&mut self, row: Digest, writer: &Writer<'_>) -> VersionVector {
        let mut older = VersionVector::new();
        // A single origin can insert and delete one key very often.
        let mut latest = self.queues.values().filter_map(|queue| queue.rows.back());
        if latest.all(|(_, version)| version.origin == writer.version.origin) {
            return older;
        }
        self.sort();
        let arrived = self.sorted.range(..(row, writer.version)).rev();
        for (_, version) in arrived.take_while(|(arrived, _)| *arrived == row) {
            if !writer.has_seen(version) {
                older.advance(version.origin, version.lsn);
            }
        }
        older
    }

    /// Whether any version of the row may have been inserted.
    pub(super) fn may_have(&mut self, row: Digest) -> bool {
        self.sort();
        let Some(origin) = NodeId::new(1) else { return true };
        let first = RowVersion { commit_time: Timestamp(i64::MIN), origin, lsn: Lsn::ZERO };
        let found = self.sorted.range((row, first)..).next();
        found.is_some_and(|(arrived, _)| *arrived == row) || !self.unknown.is_empty()
    }

    /// Sorts the entries added since the last call.
    fn sort(&mut self) {
        for queue in self.queues.values_mut() {
            self.sorted.extend(queue.rows.iter().skip(queue.sorted));
            queue.sorted = queue.rows.len();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn version(origin: u16, lsn: u64, time: i64) -> RowVersion {
        let origin = NodeId::new(origin).unwrap();
        RowVersion { commit_time: Timestamp(time), origin, lsn: Lsn(lsn) }
    }

    #[test]
    fn inserts_are_pruned_as_decoding_passes_them() {
        let (one, two) = (NodeId::new(1).unwrap(), NodeId::new(2).unwrap());
        let mut arrivals = RemoteInserts::new(3);
        arrivals.push(Digest(7), version(1, 10, 100));
        assert!(!arrivals.may_have_older(Digest(7), version(2, 1, 99)), "it is younger");
        assert!(!arrivals.may_have_older(Digest(8), version(2, 1, 200)));
        assert!(arrivals.may_have_older(Digest(7), version(2, 1, 200)));
        assert_eq!(arrivals.older(Digest(7), version(2, 1, 200)).get(one), Lsn(10));
        assert!(arrivals.older(Digest(7), version(2, 1, 99)).is_empty());
        assert!(arrivals.may_have(Digest(7)) && !arrivals.may_have(Digest(6)));
        assert!(!arrivals.may_have(Digest(8)));
        arrivals.push(Digest(7), version(2, 20, 150));
        arrivals.decoded(one, Lsn(10));
        assert!(arrivals.may_have_older(Digest(7), version(1, 11, 200)), "that of node 2");
        arrivals.decoded(two, Lsn(19));
        assert!(arrivals.may_have_older(Digest(7), version(1, 11, 200)));
        arrivals.decoded(two, Lsn(20));
        assert!(!arrivals.may_have_older(Digest(7), version(1, 11, 200)));
        assert_eq!((arrivals.len(), arrivals.sorted.len()), (0, 0));
    }

    #[test]
    fn after_overflow_any_row_may_have_an_older_insert() {
        let mut arrivals = RemoteInserts::new(1);
        arrivals.push(Digest(1), version(1, 10, 1));
        arrivals.push(Digest(2), version(1, 11, 2));
        assert!(arrivals.may_have_older(Digest(9), version(2, 1, 3)));
        let unknown = arrivals.older(Digest(9), version(2, 1, 3));
        assert_eq!(unknown.get(NodeId::new(1).unwrap()), Lsn(11));
        arrivals.decoded(NodeId::new(1).unwrap(), Lsn(10));
        assert!(arrivals.may_have_older(Digest(9), version(2, 1, 3)));
        arrivals.decoded(NodeId::new(1).unwrap(), Lsn(11));
        assert!(!arrivals.may_have_older(Digest(9), version(2, 1, 3)));
    }
}
