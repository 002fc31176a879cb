//! The writes removed by truncates, in tables with the default policy.
//!
//! A row has the value of its latest write, or is absent if a truncate had seen that write. Once the row is gone, the
//! local server no longer records its writer. An earlier write that the truncate had not seen can still arrive, and
//! must not restore the row on this node alone. The writer is therefore read from the spools. This is rarely needed:
//! only between a truncate and the time when every node has seen it.

use std::collections::BTreeMap;

use super::{Commits, Digest, History, INVERSION_US, Writer};
use crate::group::{self, Span};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::version::{RowVersion, VersionVector};

/// The writes that a truncate removed and that an earlier write can still conflict with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TruncatedWrites {
    /// The truncate.
    pub by: RowVersion,
    /// For each origin, the range of transactions that contains these writes.
    pub spans: BTreeMap<NodeId, Span>,
}

impl History {
    /// Whether the table has a retained truncate that the writer had not seen.
    pub fn is_truncated_unseen(&self, table: Digest, writer: &Writer<'_>) -> bool {
        let truncates = self.truncates.get(&table).map(Vec::as_slice).unwrap_or_default();
        truncates.iter().any(|truncate| !writer.has_seen(&truncate.version))
    }

    /// The writes removed by the retained truncates of a table that the writer had not seen.
    pub fn taken_away(&self, table: Digest, writer: &Writer<'_>) -> Vec<TruncatedWrites> {
        let truncates = self.truncates.get(&table).map(Vec::as_slice).unwrap_or_default();
        let unseen = truncates.iter().filter(|truncate| !writer.has_seen(&truncate.version));
        unseen.map(|truncate| self.lost_to(truncate.version, &truncate.vector)).collect()
    }

    /// The writes removed by this truncate of the table, if it is retained.
    pub fn taken_away_by(&self, table: Digest, truncate: RowVersion) -> Option<TruncatedWrites> {
        let truncates = self.truncates.get(&table)?;
        let known = truncates.iter().find(|known| known.version == truncate)?;
        Some(self.lost_to(known.version, &known.vector))
    }

    /// The writes removed by a truncate with this vector. An origin's unseen writes follow its last seen commit, so
    /// only writes later than that commit can be later than an unseen write.
    fn lost_to(&self, by: RowVersion, vector: &VersionVector) -> TruncatedWrites {
        let through = |origin: NodeId| match origin == by.origin {
            true => Lsn(by.lsn.0.saturating_sub(1)),
            false => vector.get(origin),
        };
        let last_seen = |(origin, commits): (&NodeId, &Commits)| {
            let seen = commits.count_through(through(*origin));
            Some(commits.get(seen.checked_sub(1)?)?.time)
        };
        let others = self.commits.iter().filter(|(origin, _)| **origin != by.origin);
        let since = others
            .filter_map(last_seen)
            .min()
            .map_or(Timestamp(i64::MIN), |time| time.plus_us(-INVERSION_US));
        let span = |(origin, commits): (&NodeId, &Commits)| {
            let (_, first) = commits.between(since.plus_us(1), Timestamp(i64::MAX)).next()?;
            let (after, through) = (Lsn(first.lsn.0.saturating_sub(1)), through(*origin));
            (after < through).then_some((*origin, Span { after, through }))
        };
        TruncatedWrites { by, spans: self.commits.iter().filter_map(span).collect() }
    }

    /// For each other origin, the last known transaction that the writer had not seen.
    pub fn unseen_by(&self, writer: &Writer<'_>) -> VersionVector {
        let last = self
            .commits
            .iter()
            .filter_map(|(origin, commits)| Some((*origin, commits.last()?.lsn)));
        let unseen = |(origin, lsn): &(NodeId, Lsn)| {
            *origin != writer.version.origin && *lsn > writer.vector.get(*origin)
        };
        last.filter(unseen).collect()
    }

    /// The earliest commit time of the known transactions that the writer had not seen. It can be anywhere among them,
    /// because a global transaction is published with the time of its decision, possibly much later.
    pub fn earliest_unseen(&self, writer: &Writer<'_>) -> Option<Timestamp> {
        let earliest = |(origin, commits): (&NodeId, &Commits)| {
            let first = commits.count_through(writer.seen_through(*origin));
            let later = commits.range(first..commits.len());
            later.filter(|it| !writer.vector.includes(*origin, it.lsn)).map(|it| it.time).min()
        };
        self.commits.iter().filter_map(earliest).min()
    }

    /// The latest stamp of a row whose writer committed before `time`, given that it may have been applied in a group.
    pub fn stamped_until(&self, time: Timestamp) -> Timestamp {
        let until = |commits: &Commits| {
            let (before, _) = commits.between(Timestamp(i64::MIN), time).next_back()?;
            Some(commits.get(before + group::MAX).or(commits.last())?.time)
        };
        self.commits.values().filter_map(until).max().map_or(time, |until| until.max(time))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{commit, node, vector, version};
    use super::*;

    #[test]
    fn truncated_spans_include_only_writes_that_an_unseen_write_can_conflict_with() {
        let mut history = History::new(10);
        let second = 1_000_000;
        let none = vector(&[]);
        for (origin, lsn, time) in [(1, 5, 1), (1, 6, 30), (2, 7, 20), (3, 3, 10), (3, 4, 40)] {
            history.committed(node(origin), commit(lsn, time * second), &none);
        }
        let seen = vector(&[(2, 7), (3, 3)]);
        let truncate = version(1, 9, 50 * second);
        let taken = history.lost_to(truncate, &seen);
        let span = |after, through| Span { after: Lsn(after), through: Lsn(through) };
        // The truncate had seen nothing of node 3 after second 10. Earlier writes, here only node 1's first
        // transaction, cannot conflict.
        let expected =
            BTreeMap::from([(node(1), span(5, 8)), (node(2), span(6, 7)), (node(3), span(2, 3))]);
        assert_eq!(taken, TruncatedWrites { by: truncate, spans: expected });
    }

    #[test]
    fn the_earliest_unseen_commit_is_found_after_many_later_ones() {
        let (mut history, mut seen) = (History::new(10), vector(&[(2, 1)]));
        for lsn in 1..200_u64 {
            let time = if lsn == 150 { 7 } else { 1_000 + lsn.cast_signed() };
            history.committed(node(2), commit(lsn, time), &vector(&[]));
        }
        history.committed(node(1), commit(1, 1), &vector(&[]));
        let earliest = |vector: &VersionVector| {
            history.earliest_unseen(&Writer { version: version(1, 9, 5_000), vector })
        };
        assert_eq!(earliest(&seen), Some(Timestamp(7)));
        seen.include(node(2), Lsn(150));
        assert_eq!(earliest(&seen), Some(Timestamp(1_002)));
        assert_eq!(earliest(&vector(&[(2, 199)])), None);
    }

    #[test]
    fn a_truncate_conflicts_only_with_writers_that_had_not_seen_it() {
        let (mut history, table) = (History::new(10), Digest(10));
        let none = vector(&[]);
        history.truncated(table, &Writer { version: version(1, 9, 9), vector: &none });
        let (aware, later) = (vector(&[(1, 9)]), version(2, 1, 20));
        let unaware = Writer { version: later, vector: &none };
        assert!(history.is_truncated_unseen(table, &unaware));
        assert_eq!(history.taken_away(table, &unaware).len(), 1);
        assert!(!history.is_truncated_unseen(table, &Writer { version: later, vector: &aware }));
        assert!(!history.is_truncated_unseen(Digest(11), &unaware));
        assert_eq!(history.unseen_by(&unaware), vector(&[]));
    }
}
