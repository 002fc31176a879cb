//! Local transactions that have not been decoded from the WAL yet: which they are, and what was visible to them.

use super::{Commits, History, INVERSION_US};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::version::VersionVector;

/// Why the history lacks a recent local commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingCommit {
    /// The commit has not been decoded, so no other node has seen it.
    Undecoded,
    /// The commit has been pruned, so every member has seen it.
    Pruned,
    /// Either is possible, because commit timestamps are only almost in WAL order. The commit has been pruned if it is
    /// still missing after the WAL has been decoded.
    Ambiguous,
}

impl History {
    /// Classifies a local commit for which [`History::seen`] knows no LSN. `decoded_at` is a time at which the WAL
    /// ended at a position that has since been decoded.
    pub fn missing_commit(
        &self,
        here: NodeId,
        time: Timestamp,
        decoded_at: Option<Timestamp>,
    ) -> MissingCommit {
        if self.commits.get(&here).and_then(Commits::last).is_none_or(|last| time > last.time) {
            MissingCommit::Undecoded
        } else if decoded_at.is_some_and(|decoded_at| decoded_at.us_since(time) >= INVERSION_US) {
            MissingCommit::Pruned
        } else {
            MissingCommit::Ambiguous
        }
    }
}

/// The version vector that every undecoded local transaction has seen. A remote write must be retained until this
/// vector covers it, even if all peers saw it long ago, because such a transaction might be concurrent with it.
#[derive(Clone, Debug, Default)]
pub struct UndecodedVisibility {
    seen: VersionVector,
    /// A WAL position that decoding has not reached yet, and the positions that were applied when the WAL ended there.
    awaited: Option<(Lsn, VersionVector)>,
}

impl UndecodedVisibility {
    /// The vector that all undecoded transactions have seen, given that `applied` is applied locally, the local WAL
    /// extends at least to `wal`, and it has been decoded up to `decoded`.
    pub fn have_seen(&mut self, applied: &VersionVector, wal: Lsn, decoded: Lsn) -> &VersionVector {
        if decoded >= wal {
            (self.seen, self.awaited) = (applied.clone(), None);
            return &self.seen;
        }
        if let Some((_, seen)) = self.awaited.take_if(|(wal, _)| *wal <= decoded) {
            self.seen = seen;
        }
        self.awaited.get_or_insert_with(|| (wal, applied.clone()));
        &self.seen
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::Visibility;
    use super::super::tests::{commit, node, vector};
    use super::*;

    #[test]
    fn a_missing_commit_before_the_last_one_may_have_been_pruned() {
        let mut history = History::new(10);
        for lsn in 1..=100 {
            history.committed(node(1), commit(lsn, i64::try_from(lsn).unwrap()), &vector(&[]));
        }
        let all = vector(&[(1, 100)]);
        history.forget(&all, usize::MAX);
        let seen = history.seen(node(1), &all, node(1), Timestamp(5), Some(5));
        assert_eq!(seen, Visibility::Concurrent(None));
        let missing = |time, decoded_at: Option<i64>| {
            history.missing_commit(node(1), Timestamp(time), decoded_at.map(Timestamp))
        };
        assert_eq!(missing(5, None), MissingCommit::Ambiguous);
        assert_eq!(missing(5, Some(200)), MissingCommit::Ambiguous);
        assert_eq!(missing(5, Some(5 + INVERSION_US)), MissingCommit::Pruned);
        assert_eq!(missing(101, None), MissingCommit::Undecoded);
    }

    #[test]
    fn applied_transactions_count_as_seen_once_the_preceding_wal_is_decoded() {
        let applied = |lsn: u64| VersionVector::from_iter([(NodeId::new(2).unwrap(), Lsn(lsn))]);
        let mut undecoded = UndecodedVisibility::default();
        assert_eq!(*undecoded.have_seen(&applied(1), Lsn(10), Lsn(0)), VersionVector::new());
        assert_eq!(*undecoded.have_seen(&applied(2), Lsn(20), Lsn(9)), VersionVector::new());
        assert_eq!(*undecoded.have_seen(&applied(3), Lsn(30), Lsn(10)), applied(1));
        assert_eq!(*undecoded.have_seen(&applied(4), Lsn(40), Lsn(29)), applied(1));
        assert_eq!(*undecoded.have_seen(&applied(5), Lsn(50), Lsn(30)), applied(3));
        assert_eq!(*undecoded.have_seen(&applied(6), Lsn(60), Lsn(60)), applied(6));
        assert_eq!(*undecoded.have_seen(&applied(7), Lsn(70), Lsn(60)), applied(6));
    }
}
