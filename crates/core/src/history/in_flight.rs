//! Finds the writes that are *in flight*: checked against the history by an apply worker, but not committed yet.
//!
//! A delete, claim or truncate of another origin that is recorded meanwhile cannot see their rows, and they are not
//! checked again. Its transaction must therefore wait until they have committed or rolled back.

use super::{Digest, History, Writer};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::version::{RowVersion, VersionVector};

impl History {
    /// Records that the apply worker of `origin` is about to check its transaction at `lsn`.
    pub fn start_apply(&mut self, origin: NodeId, lsn: Lsn) {
        self.started.advance(origin, lsn);
    }

    /// Records that the uncommitted transactions of `origin` were rolled back, and will be checked again.
    pub fn abort_apply(&mut self, origin: NodeId) {
        self.started.remove(origin);
    }

    /// Whether any transaction up to these positions is in flight.
    pub fn has_in_flight(&self, through: &VersionVector, applied: &VersionVector) -> bool {
        through.iter().any(|(origin, lsn)| lsn.min(self.started.get(origin)) > applied.get(origin))
    }

    /// Records that a remote transaction inserts into the table.
    pub fn inserts_into(&mut self, table: Digest, version: RowVersion) {
        let last = self.inserters.entry((table, version.origin)).or_default();
        *last = version.lsn.max(*last);
    }

    /// For each origin, the last insert into the table, if `writer` had not seen it.
    pub fn unseen_inserts(&self, table: Digest, writer: &Writer<'_>) -> VersionVector {
        self.unseen_inserts_through(table, &self.started, writer)
    }

    /// For each origin, the last recent insert of the row that is concurrent with `writer` and older. Beyond the limit
    /// on recorded rows, every concurrent insert into the table counts.
    pub fn losing_inserts(
        &mut self,
        table: Digest,
        row: Digest,
        writer: &Writer<'_>,
    ) -> VersionVector {
        let mut losers = self.unseen_inserts_through(table, self.arrivals.unknown(), writer);
        losers.merge(&self.arrivals.older_unseen(row, writer));
        losers
    }

    /// For each origin, the last claim of the value for another row that is concurrent with `writer` and older.
    pub fn losing_claims(&self, value: Digest, row: Digest, writer: &Writer<'_>) -> VersionVector {
        let mut last = VersionVector::new();
        self.claims.any_unseen(value, writer, |claim| {
            if claim.row != row && claim.version() < writer.version {
                last.advance(claim.version().origin, claim.version().lsn);
            }
            false
        });
        last
    }

    fn unseen_inserts_through(
        &self,
        table: Digest,
        through: &VersionVector,
        writer: &Writer<'_>,
    ) -> VersionVector {
        let unseen = |(origin, lsn): (NodeId, Lsn)| {
            let last = lsn.min(*self.inserters.get(&(table, origin))?);
            (last > writer.seen_through(origin)).then_some((origin, last))
        };
        through.iter().filter_map(unseen).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::time::Timestamp;

    const TABLE: Digest = Digest(9);

    #[test]
    fn an_older_concurrent_write_is_awaited_until_it_commits_or_rolls_back() {
        let (row, other_row, value, empty) =
            (Digest(1), Digest(2), Digest(3), VersionVector::new());
        let [older, winner, newer] = [1u16, 2, 3].map(|number| {
            let (origin, commit_time) = (NodeId::new(number).unwrap(), Timestamp(number.into()));
            Writer { version: RowVersion { commit_time, origin, lsn: Lsn(5) }, vector: &empty }
        });
        let mut history = History::new(10);
        for writer in [older, winner, newer] {
            history.start_apply(writer.version.origin, Lsn(5));
            history.arrived(row, writer.version);
            history.claim(value, row, &writer);
        }
        let losers = VersionVector::from_iter([(older.version.origin, Lsn(5))]);
        assert_eq!(history.losing_inserts(TABLE, row, &winner), losers);
        assert_eq!(history.losing_claims(value, other_row, &winner), losers);
        assert_eq!(
            history.losing_inserts(TABLE, row, &Writer { vector: &losers, ..winner }),
            empty
        );
        assert!(history.has_in_flight(&losers, &empty) && !history.has_in_flight(&losers, &losers));
        history.abort_apply(older.version.origin);
        assert!(!history.has_in_flight(&losers, &empty));
    }
}
