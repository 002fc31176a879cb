//! Schedules the groups of parallel apply: which changes wait for an earlier group, how large a group is, and when
//! parallel apply is not worthwhile.
//!
//! These rules only avoid wasted work. A dependency that they miss makes a statement fail or time out, and the
//! transactions are then applied serially.

use std::collections::{BTreeSet, VecDeque};

use crate::backoff::{self, Backoff};
use crate::history::Digest;
use crate::lsn::Lsn;

/// How long a group should take. Larger groups save commits, but share rows more often.
const GROUP_US: u64 = 30_000;
/// The assumed time per row before the first measurement.
const FIRST_ROW_US: u64 = 4_000;
/// Rows that take less than this time count as cached. Serial apply writes such rows with less CPU time.
const CACHED_ROW_US: u64 = 150;
/// How long apply remains serial after the rows were found to be cached.
const CACHED_PAUSE_MS: u64 = 3_000;
/// After this many consecutive commits, earlier fallbacks no longer lengthen the pause after a fallback.
const RECOVERED_GROUPS: u32 = 32;

/// The rows of the groups that have not committed. A group is identified by the LSN of its last transaction.
#[derive(Default)]
pub struct Dependencies {
    uncommitted: VecDeque<(Lsn, BTreeSet<Digest>)>,
    /// The rows of the group that is being collected.
    rows: BTreeSet<Digest>,
    /// The tables in which that group has a deferred change.
    deferred_tables: BTreeSet<Digest>,
    awaited: Option<Lsn>,
}

impl Dependencies {
    /// Adds a change to the current group, and returns whether it must be deferred until an earlier group has
    /// committed. The later changes of its table are deferred too, so that they keep their order.
    pub fn add(&mut self, table: Digest, rows: impl IntoIterator<Item = Digest>) -> bool {
        for row in rows {
            let writer = self.uncommitted.iter().rfind(|(_, rows)| rows.contains(&row));
            if let Some((group, _)) = writer {
                self.awaited = self.awaited.max(Some(*group));
                self.deferred_tables.insert(table);
            }
            self.rows.insert(row);
        }
        self.deferred_tables.contains(&table)
    }

    /// Ends the current group, and returns the group for which its deferred changes wait.
    pub fn end_group(&mut self, group: Lsn) -> Option<Lsn> {
        self.uncommitted.push_back((group, std::mem::take(&mut self.rows)));
        self.deferred_tables.clear();
        self.awaited.take()
    }

    /// Prunes the groups through `lsn`.
    pub fn committed(&mut self, lsn: Lsn) {
        self.uncommitted.retain(|(group, _)| *group > lsn);
    }
}

/// Derives the size of groups, and the pauses of parallel apply, from the results of recent groups.
pub struct Pacing {
    /// A moving average.
    row_us: u64,
    backoff: Backoff,
    consecutive_commits: u32,
    paused_until_ms: u64,
}

impl Default for Pacing {
    fn default() -> Self {
        let backoff = Backoff::new(backoff::Config::default());
        Self { row_us: FIRST_ROW_US, backoff, consecutive_commits: 0, paused_until_ms: 0 }
    }
}

impl Pacing {
    /// Whether apply should be serial for now.
    pub fn is_paused(&self, now_ms: u64) -> bool {
        now_ms < self.paused_until_ms
    }

    /// Whether a group with this many rows accepts no further transaction.
    pub fn is_full(&self, rows: u64) -> bool {
        rows.saturating_mul(self.row_us) >= GROUP_US
    }

    /// Records a group whose statements took `busy_us`, excluding its waits for other groups.
    pub fn committed(&mut self, now_ms: u64, rows: u64, busy_us: u64) {
        self.row_us = (7 * self.row_us + busy_us / rows.max(1)) / 8;
        if self.row_us < CACHED_ROW_US {
            (self.row_us, self.paused_until_ms) = (FIRST_ROW_US, now_ms + CACHED_PAUSE_MS);
        }
        self.consecutive_commits = self.consecutive_commits.saturating_add(1);
        if self.consecutive_commits >= RECOVERED_GROUPS {
            self.backoff.succeeded();
        }
    }

    /// Records a fallback to serial apply.
    pub fn failed(&mut self, now_ms: u64) {
        self.consecutive_commits = 0;
        self.paused_until_ms = now_ms + self.backoff.failed(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNTS: Digest = Digest(100);
    const BRANCHES: Digest = Digest(200);

    #[test]
    fn a_shared_row_defers_the_rest_of_its_table_until_its_last_writer_commits() {
        let mut groups = Dependencies::default();
        assert!(!groups.add(BRANCHES, [Digest(1)]) && !groups.add(BRANCHES, [Digest(1)]));
        assert_eq!(groups.end_group(Lsn(10)), None);
        assert!(groups.add(BRANCHES, [Digest(1)]) && groups.add(BRANCHES, [Digest(2)]));
        assert!(!groups.add(ACCOUNTS, [Digest(3)]));
        assert_eq!(groups.end_group(Lsn(20)), Some(Lsn(10)));
        assert!(!groups.add(BRANCHES, [Digest(4)]) && groups.add(BRANCHES, [Digest(5), Digest(1)]));
        assert_eq!(groups.end_group(Lsn(30)), Some(Lsn(20)));
        groups.committed(Lsn(20));
        assert!(!groups.add(ACCOUNTS, [Digest(3)]) && groups.add(BRANCHES, [Digest(5)]));
    }

    #[test]
    fn slow_rows_shrink_groups_and_cached_rows_pause_parallel_apply() {
        let mut pacing = Pacing::default();
        (0..50).for_each(|_| pacing.committed(0, 1, 2 * GROUP_US));
        assert!(pacing.is_full(1) && !pacing.is_paused(0));
        (0..50).for_each(|_| pacing.committed(0, 100, 2_000));
        assert!(!pacing.is_full(1) && pacing.is_paused(0) && !pacing.is_paused(CACHED_PAUSE_MS));
    }

    #[test]
    fn only_frequent_fallbacks_cause_long_pauses() {
        let mut pacing = Pacing::default();
        for _ in 0..10 {
            pacing.committed(0, 1, GROUP_US);
            pacing.failed(0);
        }
        assert!(pacing.is_paused(2_000));
        (0..RECOVERED_GROUPS).for_each(|_| pacing.committed(0, 1, GROUP_US));
        pacing.failed(0);
        assert!(!pacing.is_paused(100));
    }
}
