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
const TARGET_MS: u64 = 2_000;
/// A rate is measured over this many samples with progress. A single large transaction has only one.
const SAMPLES: usize = 3;
/// An older sample precedes a stall, and says nothing about the rate.
const SAMPLE_AGE_MAX_MS: u64 = 3_000;
/// Delayed writers are slowed to this share of the apply rate, so that the backlog falls.
const DRAINING_LOAD_PERCENT: u64 = 80;
/// The shortest delay.
const DELAY_MIN_US: u64 = 1_000;

/// How far the apply of one origin's transactions is behind their arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

/// Measures the backlog of one origin.
#[derive(Debug, Default)]
pub struct Meter {
    /// The latest samples with progress since apply last caught up.
    samples: VecDeque<Sample>,
}

impl Meter {
    /// Returns the backlog if it is worth reporting. There is none while apply keeps up, and none while it makes no
    /// progress: delaying writers does not end a lock wait, DDL or a large transaction.
    pub fn record(&mut self, sample: Sample) -> Option<Backlog> {
        if let Some(last) = self.samples.back() {
            if sample.applied == last.applied {
                return None;
            }
            if sample.applied >= last.received || sample.applied < last.applied {
                self.samples.clear();
            }
        }
        self.samples.retain(|old| sample.at_ms.saturating_sub(old.at_ms) <= SAMPLE_AGE_MAX_MS);
        self.samples.push_back(sample);
        if self.samples.len() < SAMPLES {
            return None;
        }
        let first = self.samples.pop_front()?;
        let applied = sample.applied.bytes_since(first.applied).max(1);
        let waiting = sample.received.bytes_since(sample.applied);
        let backlog = Backlog {
            ms: waiting.saturating_mul(sample.at_ms.saturating_sub(first.at_ms)) / applied,
            load_percent: sample.received.bytes_since(first.received).saturating_mul(100) / applied,
        };
        (backlog.ms > TARGET_MS / 2).then_some(backlog)
    }
}

/// Determines the delay of the response to each commit that wrote.
#[derive(Debug, Default)]
pub struct Throttle {
    delay_us: u64,
}

impl Throttle {
    /// Takes the current report, if any, of each possible successor, and returns the delay in microseconds.
    pub fn update(
        &mut self,
        successors: impl IntoIterator<Item = Option<Backlog>>,
        delay_max_us: u64,
    ) -> u64 {
        let delay = self.delay_us;
        let load_max = if delay == 0 { 100 } else { DRAINING_LOAD_PERCENT };
        // A successor without a report sorts first.
        let next = match successors.into_iter().min().flatten() {
            Some(best) if best.ms > TARGET_MS && best.load_percent >= load_max => {
                let percent = (best.load_percent.min(300) * 100 / DRAINING_LOAD_PERCENT).max(125);
                (delay.saturating_mul(percent) / 100).max(DELAY_MIN_US)
            }
            Some(best) if best.ms > TARGET_MS || best.load_percent >= 100 => delay,
            Some(_) => delay - delay / 4,
            None => delay / 2,
        };
        self.delay_us = if next < DELAY_MIN_US { 0 } else { next.min(delay_max_us) };
        self.delay_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENTS: u64 = 8;

    /// What happened in one interval.
    struct Step {
        delay_us: u64,
        /// The transactions that the most advanced successor has not applied.
        waiting: u64,
        written: u64,
    }

    /// Runs clients that would commit `rate` transactions per second for a minute. Each function returns how many
    /// transactions a successor can apply in the second that it is given.
    fn simulate(rate: u64, successors: &[&dyn Fn(u64) -> u64]) -> Vec<Step> {
        let mut nodes: Vec<_> = successors.iter().map(|_| (Meter::default(), 0)).collect();
        let (mut throttle, mut delay_us, mut written) = (Throttle::default(), 0, 0);
        let step = |number: u64| {
            let at_ms = number * INTERVAL_MS;
            written += CLIENTS * INTERVAL_MS * 1_000 / (CLIENTS * 1_000_000 / rate + delay_us);
            let reports = nodes.iter_mut().zip(successors).map(|((meter, applied), speed)| {
                *applied = written.min(*applied + speed(at_ms / 1_000) * INTERVAL_MS / 1_000);
                meter.record(Sample { at_ms, received: Lsn(written), applied: Lsn(*applied) })
            });
            delay_us = throttle.update(reports, 1_000_000);
            let waiting = nodes.iter().map(|(_, applied)| written - applied).min().unwrap_or(0);
            Step { delay_us, waiting, written }
        };
        (0..60_000 / INTERVAL_MS).map(step).collect()
    }

    fn delays_nobody(steps: &[Step]) -> bool {
        steps.iter().all(|step| step.delay_us == 0)
    }

    #[test]
    fn sustained_overload_keeps_a_short_backlog_and_the_apply_rate() {
        for (rate, speed) in
            [(200, 100), (2_000, 1_000), (3_000, 1_000), (11_000, 10_000), (40_000, 10_000)]
        {
            let steps = simulate(rate, &[&|_| speed, &|_| speed / 2]);
            let longest = steps[60..].iter().map(|step| step.waiting).max().unwrap_or(0);
            assert!(longest <= 4 * speed, "{longest} transactions wait at {rate} and {speed}");
            let written = steps[steps.len() - 1].written;
            assert!(written >= 57 * speed, "{written} transactions at {rate} and {speed}");
        }
    }

    #[test]
    fn one_slow_successor_delays_nobody() {
        assert!(delays_nobody(&simulate(2_000, &[&|_| 3_000, &|_| 100])));
    }

    #[test]
    fn a_blocked_successor_that_then_catches_up_delays_nobody() {
        let speed = |second| if (5..20).contains(&second) { 0 } else { 2_200 };
        assert!(delays_nobody(&simulate(2_000, &[&speed])));
    }

    #[test]
    fn a_cluster_without_a_successor_delays_nobody() {
        assert!(delays_nobody(&simulate(2_000, &[])));
    }

    #[test]
    fn the_delay_ends_with_the_overload() {
        let steps = simulate(2_000, &[&|second| if second < 30 { 200 } else { 10_000 }]);
        assert!(!delays_nobody(&steps[..120]));
        assert!(delays_nobody(&steps[140..]));
    }

    #[test]
    fn the_delay_is_limited_and_can_be_disabled() {
        let overload = Some(Backlog { ms: 60_000, load_percent: 1_000 });
        for limit in [0, 1_000_000] {
            let mut throttle = Throttle::default();
            assert_eq!((0..20).map(|_| throttle.update([overload], limit)).max(), Some(limit));
        }
    }
}
