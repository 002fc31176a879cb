//! Tracks what was visible to the local transactions that have not been decoded from the WAL yet.

use crate::lsn::Lsn;
use crate::version::VersionVector;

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
    use super::*;
    use crate::ids::NodeId;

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
