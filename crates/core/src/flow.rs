//! Flow control: delays writers while every possible successor of the primary falls behind.
//!
//! A successor must apply what it has received before it accepts writes, so its backlog adds to the failover time.
//! Each node measures its own [`Backlog`], and the routers of each node follow a [`Throttle`].

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// How often a [`Meter`] and a [`Throttle`] are updated.
pub const INTERVAL_MS: u64 = 250;
/// The backlog above which writers are delayed.
const THRESHOLD_MS: u64 = 2_000;
/// The backlog that flow control aims to maintain while writers are delayed.
const TARGET_MS: u64 = 1_500;
/// The shortest backlog that is reported.
const REPORTED_MS_MIN: u64 = 250;
/// Writers are slowed so that the backlog would reach the target in this time.
const DRAIN_MS: u64 = 5_000;
/// Writers are not slowed below this share of the apply rate.
const LOAD_PERCENT_MIN: u64 = 25;
/// Limits the effect of one report, because a single large transaction looks like an enormous load.
const LOAD_PERCENT_MAX: u64 = 1_000;
/// Above the threshold, the delay grows at least by this much per interval and percent of overload.
const OVERLOAD_STEP_US: u64 = 100;
/// The resolution of the routers' timers.
const TIMER_US: u64 = 1_000;
/// Flow control ends when the average delay falls below this value.
const DELAY_MIN_US: u64 = 10;

/// A report needs this many samples with progress. A single large transaction has only one.
const ADVANCES_MIN: usize = 3;
/// The apply rate is measured over this time, or longer if advances are rare.
const RATE_WINDOW_MS: u64 = 1_100;
/// The longest time between two advances that does not count as a stall.
const GAP_MAX_MS: u64 = 3_000;
/// An advance that is this much later than the recent ones is a stall too.
const OVERDUE_MS: u64 = 1_000;
/// After a stall of this length, a node no longer counts as a successor that keeps up.
const LONG_STALL_MS: u64 = 30_000;
/// How many samples are kept for the arrival rate.
const RECENT_MAX: usize = (GAP_MAX_MS / INTERVAL_MS) as usize + 1;

/// The intended duration of a run of transactions, whose progress is only known when it ends.
const RUN_US: u64 = 100_000;
/// The most transactions in a run of unknown cost.
pub const RUN_TRANSACTIONS_FIRST: u64 = 8;
/// The most transactions in any run: about two milliseconds of work on cached data.
const RUN_TRANSACTIONS_MAX: u64 = 256;

/// How far the apply of one origin's transactions is behind their arrival. The default withdraws a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backlog {
    /// The time that the received transactions need at the recent apply rate.
    pub ms: u64,
    /// The recent arrival rate, as a percentage of the apply rate. Below 100, the backlog falls.
    pub load_percent: u64,
}

/// The progress of one origin's transactions on a node.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// When it was taken, on any monotonic clock.
    pub at_ms: u64,
    /// The last received transaction.
    pub received: Lsn,
    /// The last applied transaction.
    pub applied: Lsn,
}

impl Sample {
    fn ms_since(&self, earlier: &Self) -> u64 {
        self.at_ms.saturating_sub(earlier.at_ms)
    }
}

/// Measures the backlog of one origin.
#[derive(Debug, Default)]
pub struct Meter {
    /// The latest samples with progress since apply last caught up.
    advances: VecDeque<Sample>,
    /// The latest samples, with or without progress.
    recent: VecDeque<Sample>,
}

impl Meter {
    /// Returns the backlog if it is worth reporting. There is none while apply keeps up, and none during a stall:
    /// delaying writers does not end a lock wait, DDL or a large transaction.
    pub fn record(&mut self, sample: Sample) -> Option<Backlog> {
        // A stall that began while apply kept up must not count toward the rate.
        let earlier = if self.advances.len() == 1 { &self.advances } else { &self.recent };
        let restarts = |old: &Sample| !(old.applied..old.received).contains(&sample.applied);
        if earlier.back().is_some_and(restarts) {
            self.advances.clear();
        }
        if self.advances.back().is_none_or(|last| last.applied != sample.applied) {
            self.advances.push_back(sample);
            while self.advances.len() > ADVANCES_MIN
                && sample.ms_since(&self.advances[0]) > RATE_WINDOW_MS
            {
                self.advances.pop_front();
            }
        }
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(sample);
        self.backlog(&sample).filter(|backlog| backlog.ms > REPORTED_MS_MIN)
    }

    /// The expected time to apply the received transactions. A stall is expected to continue for as long as it has
    /// already lasted.
    pub fn catch_up_ms(&self) -> u64 {
        let (Some(now), Some(last)) = (self.recent.back(), self.advances.back()) else { return 0 };
        self.apply_ms(now.received.bytes_since(now.applied)).unwrap_or(0).max(now.ms_since(last))
    }

    /// The report during a long stall while transactions arrive. It delays no writer, and ranks below every other
    /// report, so that the remaining successors determine the delay.
    pub fn long_stall(&self) -> Option<Backlog> {
        let (first, now) = (self.recent.front()?, self.recent.back()?);
        (now.ms_since(self.advances.back()?) > LONG_STALL_MS && now.received > first.received)
            .then_some(Backlog { ms: u64::MAX, load_percent: 0 })
    }

    fn backlog(&self, now: &Sample) -> Option<Backlog> {
        let pairs = self.advances.iter().zip(self.advances.iter().skip(1));
        let gap_ms = pairs.map(|(earlier, later)| later.ms_since(earlier)).max()?;
        let is_overdue = now.ms_since(self.advances.back()?) > gap_ms + OVERDUE_MS;
        if self.advances.len() < ADVANCES_MIN || gap_ms > GAP_MAX_MS || is_overdue {
            return None;
        }
        // Arrivals are as rare as advances, so their rate is measured over two gaps.
        let is_old = |old: &&Sample| now.ms_since(old) + INTERVAL_MS / 2 >= 2 * gap_ms;
        let first = self.recent.iter().rfind(is_old).or(self.recent.front())?;
        let arrived = now.received.bytes_since(first.received);
        Some(Backlog {
            ms: self.apply_ms(now.received.bytes_since(now.applied))?,
            load_percent: self.apply_ms(arrived.saturating_mul(100))? / now.ms_since(first).max(1),
        })
    }

    /// The time for this much of the origin's WAL at the recent apply rate.
    fn apply_ms(&self, bytes: u64) -> Option<u64> {
        let (first, last) = (self.advances.front()?, self.advances.back()?);
        let applied = last.applied.bytes_since(first.applied);
        bytes.saturating_mul(last.ms_since(first)).checked_div(applied)
    }
}

/// Determines the delay of the response to the commit of each write transaction.
#[derive(Debug, Default)]
pub struct Throttle {
    delay_us: u64,
}

impl Throttle {
    /// Takes the current report, if any, of each possible successor, and returns the average delay in microseconds.
    pub fn update(
        &mut self,
        successors: impl IntoIterator<Item = Option<Backlog>>,
        delay_max_us: u64,
    ) -> u64 {
        // A successor without a report sorts first.
        let (next, shortest) = match successors.into_iter().min().flatten() {
            Some(best) if best.ms > REPORTED_MS_MIN => (self.adjusted(best), DELAY_MIN_US),
            Some(_) | None => (self.delay_us / 2, TIMER_US),
        };
        self.delay_us = if next < shortest { 0 } else { next.min(delay_max_us) };
        self.delay_us
    }

    /// Scales the delay by a part of the ratio between the actual and the desired load.
    fn adjusted(&self, best: Backlog) -> u64 {
        let (delay, interval_us) = (self.delay_us, INTERVAL_MS * 1_000);
        let load = best.load_percent.min(LOAD_PERCENT_MAX);
        let desired = (100 + 100 * TARGET_MS / DRAIN_MS).saturating_sub(best.ms / (DRAIN_MS / 100));
        let percent = (load * 100 / desired.max(LOAD_PERCENT_MIN)).min(LOAD_PERCENT_MAX);
        // A change takes effect only after the delays in progress, so a long delay must change slowly.
        let response_us = 2 * interval_us + 3 * delay;
        let weighted = (response_us - interval_us) * 100 + interval_us * percent;
        let scaled = delay.saturating_mul(weighted) / (response_us * 100);
        if best.ms > THRESHOLD_MS && load >= 100 {
            scaled.max(delay + (load - 100) * OVERLOAD_STEP_US).max(TIMER_US)
        } else {
            scaled
        }
    }
}

/// Rounds one commit's delay to the timers' resolution, preserving the average. `total_us` is the unrounded sum of the
/// earlier delays.
pub fn commit_delay_us(total_us: u64, delay_us: u64) -> u64 {
    (total_us % TIMER_US + delay_us) / TIMER_US * TIMER_US
}

/// The most transactions in the next run, after a run of the same shape. The limit at most doubles, because a run
/// appears instantaneous if its response is read together with the previous response.
pub fn next_run_limit(limit: u64, transactions: u64, elapsed_us: u64) -> u64 {
    (transactions * RUN_US / elapsed_us.max(1)).min(2 * limit).clamp(1, RUN_TRANSACTIONS_MAX)
}

#[cfg(test)]
mod tests;
