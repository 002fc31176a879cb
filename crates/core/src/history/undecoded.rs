//! Tracks what was visible to the local transactions that have not been decoded from the WAL yet.

use crate::lsn::Lsn;
use crate::version::VersionVector;

/// The version vector that every undecoded local transaction has seen. A remote write must be retained until this
/// vector covers it, even if all peers saw it long ago, because such a transaction might be concurrent with it.
#[derive(Clone, Debug, Default)]
pub struct UndecodedVisibility {
    seen: VersionVector,
    /// What was applied when the WAL ended there; it has not been decoded up to there.
    awaited: Option<(Lsn, VersionVector)>,
}

impl UndecodedVisibility {
    /// What they have seen, when `applied` is applied here, the own WAL reaches to `wal` at least, and it has been
    /// decoded up to `decoded`.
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
    use super::*;
    use crate::ids::NodeId;

    #[test]
    fn what_is_applied_is_seen_by_all_when_the_wal_behind_it_is_decoded() {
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
