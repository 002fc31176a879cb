//! The sync times of a node's disks, and their comparison between nodes.
//!
//! A disk is slow only in relation to other disks: a change of the primary does not help if all of them are slow.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The period that the median covers.
const WINDOW_MS: u64 = 15_000;
/// The median covers at least this many probes, so that one long stall does not determine it.
const PROBES_MIN: usize = 5;
/// A slow disk takes more than this many times as long as a fast one.
const SLOW_FACTOR: u64 = 10;
/// A sync that takes no longer than this is fast by default.
pub const FAST_MS: u64 = 250;

/// The results of a node's recent disk probes, including an unfinished one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncTimes {
    /// The median of the last 15 seconds.
    pub median_ms: u64,
    /// The longest probe that was running during the last disk timeout, or else the latest probe.
    pub longest_ms: u64,
    /// The duration of the unfinished probe if it has exceeded the disk timeout, otherwise 0.
    pub stalled_ms: u64,
}

/// Computes [`SyncTimes`] from the finished probes.
#[derive(Debug)]
pub struct ProbeWindow {
    timeout_ms: u64,
    /// The end and the duration of each probe, oldest first.
    probes: VecDeque<(u64, u64)>,
}

impl SyncTimes {
    /// Whether this disk is slow in comparison with `other`. A `threshold_ms` of 0 disables the comparison.
    pub fn is_slower_than(self, other: Self, threshold_ms: u64) -> bool {
        // The median still reflects a slowdown that has ended.
        let own_ms = self.median_ms.min(self.longest_ms);
        threshold_ms > 0
            && other.stalled_ms == 0
            && own_ms > threshold_ms.max(other.median_ms.saturating_mul(SLOW_FACTOR))
    }

    /// Whether all recent probes were fast, in absolute terms or in comparison with a sync that takes `other_ms`.
    pub fn is_responsive(self, other_ms: u64) -> bool {
        self.longest_ms <= FAST_MS.max(other_ms / SLOW_FACTOR)
    }
}

impl ProbeWindow {
    /// A window for a disk that is assumed to have been fast so far.
    pub fn new(timeout_ms: u64) -> Self {
        Self { timeout_ms, probes: VecDeque::from([(0, 0); PROBES_MIN]) }
    }

    /// Records a probe that has ended at `now_ms`.
    pub fn record(&mut self, now_ms: u64, duration_ms: u64) {
        self.probes.push_back((now_ms, duration_ms));
        let oldest_ms = now_ms.saturating_sub(self.timeout_ms.max(WINDOW_MS));
        while self.probes.len() > PROBES_MIN && self.probes[0].0 < oldest_ms {
            self.probes.pop_front();
        }
    }

    /// The sync times while a probe has been running for `pending_ms`, which is 0 between probes.
    pub fn times(&self, now_ms: u64, pending_ms: u64) -> SyncTimes {
        let mut durations = self.latest(now_ms, WINDOW_MS, PROBES_MIN);
        let finished_ms = median(&mut durations);
        // The duration of an unfinished probe is a lower bound, so it can only raise the median.
        durations.push(pending_ms);
        let recent = self.latest(now_ms, self.timeout_ms, 1);
        SyncTimes {
            median_ms: finished_ms.max(median(&mut durations)),
            longest_ms: recent.into_iter().fold(pending_ms, u64::max),
            stalled_ms: if pending_ms >= self.timeout_ms { pending_ms } else { 0 },
        }
    }

    /// The durations of the probes that have ended within `age_ms`, but of at least `count_min` probes.
    fn latest(&self, now_ms: u64, age_ms: u64, count_min: usize) -> Vec<u64> {
        let older = self.probes.partition_point(|probe| now_ms.saturating_sub(probe.0) > age_ms);
        let skipped = older.min(self.probes.len() - count_min);
        self.probes.iter().skip(skipped).map(|probe| probe.1).collect()
    }
}

fn median(durations: &mut [u64]) -> u64 {
    durations.sort_unstable();
    durations[(durations.len() - 1) / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The times after 20 fast probes and then the given ones, each one second after the end of the previous probe.
    fn after(durations_ms: &[u64], pending_ms: u64) -> SyncTimes {
        let (mut window, mut now_ms) = (ProbeWindow::new(3_000), 0);
        for duration_ms in [&[1; 20][..], durations_ms].concat() {
            now_ms += 1_000 + duration_ms;
            window.record(now_ms, duration_ms);
        }
        window.times(now_ms + pending_ms, pending_ms)
    }

    #[test]
    fn only_a_lasting_slowdown_makes_a_disk_slow() {
        let is_slow = |times: SyncTimes| times.is_slower_than(after(&[], 0), FAST_MS);
        assert!(!is_slow(after(&[1_000; 3], 0)));
        assert!(is_slow(after(&[1_000; 6], 0)));
        assert!(is_slow(after(&[1_000; 6], 50)));
        assert!(!is_slow(after(&[250; 20], 0)));
        assert!(!is_slow(after(&[60_000], 0)));
        assert!(!is_slow(after(&[&[1_000; 20][..], &[1; 3][..]].concat(), 0)));
        assert!(!after(&[1_000; 9], 0).is_slower_than(after(&[100; 20], 0), FAST_MS));
        assert!(!after(&[1_000; 9], 0).is_slower_than(after(&[], 0), 0));
    }

    #[test]
    fn a_stall_counts_while_it_lasts_and_for_one_timeout_afterward() {
        assert_eq!(after(&[], 2_999), SyncTimes { median_ms: 1, longest_ms: 2_999, stalled_ms: 0 });
        assert_eq!(after(&[], 3_000).stalled_ms, 3_000);
        assert!(!after(&[10_000, 1, 1], 0).is_responsive(12_000));
        assert!(after(&[10_000, 1, 1, 1], 0).is_responsive(13_000));
    }
}
