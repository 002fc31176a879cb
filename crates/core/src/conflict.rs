//! Resolves a conflict between a local row and a row written by another node.
//!
//! The decision depends only on the *writers*, never on the applying node, so that every node reaches the same result.

use crate::version::RowVersion;

/// Which of the two rows is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The remote change is applied.
    ApplyRemote,
    /// The local row is kept.
    KeepLocal,
}

/// The later write wins: by commit time, then by origin, then by LSN.
///
/// An unknown local version (the row predates commit timestamp tracking, or its timestamp has been vacuumed away) is
/// older than any other. Two versions of one origin never conflict: the transaction being applied is that origin's
/// later one, regardless of its clock.
pub fn last_write_wins(local: Option<RowVersion>, remote: RowVersion) -> Resolution {
    match local {
        Some(local) if local.origin != remote.origin && local > remote => Resolution::KeepLocal,
        Some(_) | None => Resolution::ApplyRemote,
    }
}

/// The local state of the row that a transaction writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The version of the local row.
    pub present: Option<RowVersion>,
    /// The latest retained delete of the row.
    pub deleted: Option<RowVersion>,
    /// The latest write of another row that claims one of the same unique values, if it is later than the incoming one.
    pub taken: Option<RowVersion>,
}

/// The outcome of an incoming insert or update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The incoming row is written unchanged.
    Write,
    /// The local state is kept, whether the row is present or deleted.
    Keep,
    /// The write loses a unique value to another row: any older local row is deleted, and the write is discarded.
    GiveWay,
}

/// Resolves an incoming insert or update of a row under last write wins.
///
/// The latest of a row's writes and deletes determines its state. The row is absent if the latest is a delete, or a
/// write that has lost a unique value to a later write of another row. The result depends on the set of writes, not on
/// their arrival order. The writes of one origin arrive in order, so the later arrival is the later write.
pub fn decide(facts: Facts, incoming: RowVersion) -> Decision {
    let later = |other: RowVersion| other.origin != incoming.origin && other > incoming;
    if facts.present.is_some_and(later) || facts.deleted.is_some_and(|deleted| deleted > incoming) {
        Decision::Keep
    } else if facts.taken.is_some_and(|taken| taken > incoming) {
        Decision::GiveWay
    } else {
        Decision::Write
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ids::NodeId;
    use crate::lsn::Lsn;
    use crate::time::Timestamp;

    fn version(commit_time: i64, origin: u16, lsn: u64) -> RowVersion {
        let origin = NodeId::new(origin).unwrap();
        RowVersion { commit_time: Timestamp(commit_time), origin, lsn: Lsn(lsn) }
    }

    #[test]
    fn the_later_writer_wins_and_the_higher_origin_breaks_ties() {
        let keeps = |local, remote| last_write_wins(Some(local), remote) == Resolution::KeepLocal;
        assert!(keeps(version(11, 1, 5), version(10, 2, 9)));
        assert!(!keeps(version(10, 2, 9), version(11, 1, 5)));
        assert!(keeps(version(10, 2, 5), version(10, 1, 9)));
        assert!(!keeps(version(10, 1, 9), version(10, 2, 5)));
    }

    #[test]
    fn remote_write_wins_over_the_same_origin_and_over_an_unknown_version() {
        let later_but_earlier = last_write_wins(Some(version(99, 1, 5)), version(1, 1, 6));
        assert_eq!(later_but_earlier, Resolution::ApplyRemote);
        assert_eq!(last_write_wins(None, version(1, 1, 1)), Resolution::ApplyRemote);
    }

    proptest::proptest! {
        #[test]
        fn resolution_does_not_depend_on_arrival_order(
            a in (0i64..4, 1u16..4, 0u64..4), b in (0i64..4, 1u16..4, 0u64..4),
        ) {
            let (a, b) = (version(a.0, a.1, a.2), version(b.0, b.1, b.2));
            proptest::prop_assume!(a.origin != b.origin);
            let keep = |local, remote| match last_write_wins(Some(local), remote) {
                Resolution::ApplyRemote => remote,
                Resolution::KeepLocal => local,
            };
            proptest::prop_assert_eq!(keep(a, b), keep(b, a));
        }
    }
}
