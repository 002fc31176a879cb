//! Decides which commits must be searched to verify the apply progress that the server reports.
//!
//! From PostgreSQL 16 on, that progress can include an aborted transaction. Freezing removes commit timestamps, so a
//! missing commit proves an abort only if the search has covered every transaction ID that the commit could have.

use crate::lsn::Lsn;
use crate::time::Timestamp;

/// A safety margin for clock differences: no transaction is applied this long before its commit time.
const CLOCK_MARGIN_US: i64 = 60_000_000;

/// The stored result of an earlier verification. Transaction IDs include their epoch.
#[derive(Clone, Copy, Debug)]
pub struct VerifiedProgress {
    /// The origin's transactions through this position have committed.
    pub lsn: Lsn,
    /// No later transaction is applied with a lower transaction ID.
    pub horizon: i64,
    /// Whether the record's own commit has a timestamp. Turning off `track_commit_timestamp` removes all of them.
    pub has_timestamp: bool,
}

/// The evidence that is available about one origin without a search.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    /// Absent for the origin of a copied node, and after an upgrade from PostgreSQL 15 or an earlier release.
    pub verified: Option<VerifiedProgress>,
    /// The last commit of the origin that logical decoding or an apply worker has reported.
    pub observed: Lsn,
    /// Whether a slot prevents the freezing of the origin's commits until they are observed.
    pub is_decoded: bool,
    /// Freezing has removed the commit timestamps before this transaction ID.
    pub oldest_xid: i64,
}

/// A search from the newest transaction ID backward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchPlan {
    /// The transactions through this position need no search.
    pub committed: Lsn,
    /// The lowest transaction ID to examine.
    pub first_xid: i64,
    /// Whether the range contains all commits after `committed`.
    is_complete: bool,
}

impl Evidence {
    /// Plans the search. The `verified` record is preferred, because a copy or an upgrade of the server derives
    /// `observed` from unverified progress.
    pub fn plan(&self) -> SearchPlan {
        let is_frozen = self.verified.is_some_and(|verified| verified.horizon < self.oldest_xid);
        match self.verified {
            Some(verified) if verified.has_timestamp && !is_frozen => {
                // A joining node inherits an empty record of its own origin, which is false for copies of that node.
                let committed =
                    if verified.lsn == Lsn::ZERO { self.observed } else { verified.lsn };
                SearchPlan { committed, first_xid: verified.horizon, is_complete: true }
            }
            verified => SearchPlan {
                committed: verified.map_or(Lsn::ZERO, |verified| verified.lsn).max(self.observed),
                first_xid: self.oldest_xid,
                is_complete: is_frozen && self.is_decoded,
            },
        }
    }
}

impl SearchPlan {
    /// Whether a transaction has aborted, given that the IDs from `searched_xid` on do not contain its commit.
    /// `earliest_local` is the earliest commit time of the local transactions among them.
    pub fn excludes(
        &self,
        commit_time: Timestamp,
        searched_xid: i64,
        earliest_local: Option<Timestamp>,
    ) -> bool {
        if self.is_complete {
            searched_xid <= self.first_xid
        } else {
            earliest_local.is_some_and(|local| commit_time.us_since(local) > CLOCK_MARGIN_US)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: VerifiedProgress =
        VerifiedProgress { lsn: Lsn(10), horizon: 900, has_timestamp: true };
    const RECENT: Evidence =
        Evidence { verified: Some(RECORD), observed: Lsn(20), is_decoded: true, oldest_xid: 3 };
    const TIME: Timestamp = Timestamp(2 * CLOCK_MARGIN_US);

    #[test]
    fn the_progress_record_limits_the_search_by_xid_regardless_of_timestamps() {
        let plan = RECENT.plan();
        assert_eq!((plan.committed, plan.first_xid), (Lsn(10), 900));
        assert!(!plan.excludes(TIME, 901, Some(Timestamp(0))));
        assert!(plan.excludes(TIME, 900, None));
    }

    #[test]
    fn an_empty_record_does_not_override_the_position_of_a_copy() {
        let verified = Some(VerifiedProgress { lsn: Lsn::ZERO, ..RECORD });
        assert_eq!(Evidence { verified, ..RECENT }.plan().committed, Lsn(20));
    }

    #[test]
    fn decoding_covers_the_frozen_commits_after_a_record() {
        let plan = Evidence { oldest_xid: 950, ..RECENT }.plan();
        assert_eq!((plan.committed, plan.first_xid), (Lsn(20), 950));
        assert!(plan.excludes(TIME, 950, None));
    }

    #[test]
    fn removed_timestamps_do_not_prove_an_abort() {
        for evidence in [
            Evidence { verified: None, ..RECENT },
            Evidence {
                verified: Some(VerifiedProgress { has_timestamp: false, ..RECORD }),
                ..RECENT
            },
            Evidence { oldest_xid: 950, is_decoded: false, ..RECENT },
        ] {
            let plan = evidence.plan();
            assert_eq!(plan.committed, Lsn(20));
            assert!(!plan.excludes(TIME, plan.first_xid, Some(TIME)));
            assert!(plan.excludes(TIME, 1_000, Some(Timestamp(0))));
        }
    }
}
