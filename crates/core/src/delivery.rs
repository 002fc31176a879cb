//! Decides when a remote transaction can be applied: in causal order, and after the commit wait.
//!
//! The transactions of one origin must be offered in commit order, as its spool provides them. Each transaction is then
//! applied exactly once, after everything that its origin had seen at commit (causal delivery), and only when the local
//! clock has reached its commit timestamp, so that every later local write has a later timestamp.

use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::version::VersionVector;

/// The metadata of a transaction, available before its changes are read.
#[derive(Clone, Copy, Debug)]
pub struct TransactionPoint<'a> {
    /// The node on which the transaction committed.
    pub origin: NodeId,
    /// The commit LSN on the origin.
    pub commit_lsn: Lsn,
    /// The commit timestamp on the origin.
    pub commit_time: Timestamp,
    /// The transactions of other nodes that the origin had seen at commit.
    pub vector: &'a VersionVector,
}

/// The action to take on a transaction now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Apply the transaction.
    Deliver,
    /// The transaction depends on a transaction that has not been applied here.
    AwaitOrigin {
        /// The origin of the missing transaction.
        origin: NodeId,
        /// The commit LSN that must have been applied.
        lsn: Lsn,
    },
    /// The transaction's commit time is ahead of the local clock, within the allowed skew.
    AwaitClock {
        /// Microseconds until the local clock reaches the commit time.
        us: i64,
    },
    /// The commit time is ahead of the local clock by more than the allowed skew: one of the two clocks is wrong.
    ClockSkew {
        /// Microseconds by which the commit time is ahead.
        us: i64,
    },
    /// The transaction has already been applied.
    AlreadyApplied,
}

/// Decides whether node `here`, with the positions `applied` and the clock `now`, can apply the next transaction of an
/// origin. It waits for commit times up to `clock_skew_max_us` microseconds ahead.
///
/// Two entries of the transaction's vector need no wait: that of `here`, which has its own transactions, and that of
/// the transaction's origin, which stream order satisfies.
pub fn decide(
    transaction: &TransactionPoint<'_>,
    here: NodeId,
    applied: &VersionVector,
    now: Timestamp,
    clock_skew_max_us: i64,
) -> Delivery {
    if applied.get(transaction.origin) >= transaction.commit_lsn {
        return Delivery::AlreadyApplied;
    }
    let unmet = transaction.vector.iter().find(|&(origin, lsn)| {
        origin != here && origin != transaction.origin && applied.get(origin) < lsn
    });
    if let Some((origin, lsn)) = unmet {
        return Delivery::AwaitOrigin { origin, lsn };
    }
    match transaction.commit_time.us_since(now) {
        us if us <= 0 => Delivery::Deliver,
        us if us <= clock_skew_max_us => Delivery::AwaitClock { us },
        us => Delivery::ClockSkew { us },
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn vector(entries: &[(u16, u64)]) -> VersionVector {
        entries.iter().map(|&(number, lsn)| (node(number), Lsn(lsn))).collect()
    }

    /// Transaction 50 of node 1, committed at 1000 µs, offered to node 2 at `now`.
    fn at(seen: &[(u16, u64)], applied: &[(u16, u64)], now: i64) -> Delivery {
        let point = TransactionPoint {
            origin: node(1),
            commit_lsn: Lsn(50),
            commit_time: Timestamp(1000),
            vector: &vector(seen),
        };
        decide(&point, node(2), &vector(applied), Timestamp(now), 500)
    }

    #[test]
    fn delivery_waits_for_causal_dependencies() {
        let unmet = Delivery::AwaitOrigin { origin: node(3), lsn: Lsn(7) };
        assert_eq!(at(&[(3, 7)], &[], 1000), unmet);
        assert_eq!(at(&[(3, 7)], &[(3, 6)], 1000), unmet);
        assert_eq!(at(&[(3, 7)], &[(3, 7)], 1000), Delivery::Deliver);
        assert_eq!(at(&[(3, 7)], &[(3, 8)], 1000), Delivery::Deliver);
    }

    #[test]
    fn dependencies_on_the_local_node_and_the_origin_need_no_wait() {
        assert_eq!(at(&[(2, 99), (1, 49), (3, 0)], &[], 1000), Delivery::Deliver);
    }

    #[test]
    fn an_applied_transaction_is_not_delivered_again() {
        assert_eq!(at(&[], &[(1, 49)], 1000), Delivery::Deliver);
        assert_eq!(at(&[(3, 7)], &[(1, 50)], 0), Delivery::AlreadyApplied);
        assert_eq!(at(&[], &[(1, 51)], 1000), Delivery::AlreadyApplied);
    }

    #[test]
    fn delivery_waits_for_the_clock_within_the_allowed_skew() {
        assert_eq!(at(&[], &[], 999), Delivery::AwaitClock { us: 1 });
        assert_eq!(at(&[], &[], 500), Delivery::AwaitClock { us: 500 });
        assert_eq!(at(&[], &[], 499), Delivery::ClockSkew { us: 501 });
        assert_eq!(at(&[], &[], i64::MIN), Delivery::ClockSkew { us: i64::MAX });
        assert_eq!(at(&[], &[], i64::MAX), Delivery::Deliver);
    }
}
