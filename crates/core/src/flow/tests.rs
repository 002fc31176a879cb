//! A seeded model of clients that wait for each commit, and of successors that apply in runs.

use super::*;

const STEPS_PER_S: usize = (1_000 / INTERVAL_MS) as usize;
const SEEDS: std::ops::Range<u64> = 0..20;
/// The apply time of a successor that makes no progress.
const BLOCKED: u64 = 0;

/// Varies durations by up to a quarter.
struct Jitter(u64);

impl Jitter {
    fn vary(&mut self, value: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = self.0.wrapping_add(1_442_695_040_888_963_407);
        value * (75 + (self.0 >> 33) % 51) / 100
    }
}

#[derive(Default)]
struct Successor {
    meter: Meter,
    report: Option<Backlog>,
    applied: u64,
    /// The time spent on the unfinished run.
    worked_us: u64,
}

impl Successor {
    fn work(&mut self, time_us: u64, apply_us: u64, written: u64) {
        self.worked_us += time_us;
        if self.worked_us >= (written - self.applied) * apply_us {
            (self.applied, self.worked_us) = (written, 0);
        }
        let run = next_run_limit(RUN_TRANSACTIONS_MAX, 1, apply_us);
        let finished = self.worked_us / (run * apply_us) * run;
        self.applied += finished;
        self.worked_us -= finished * apply_us;
    }
}

/// The state after one interval, with the transactions of the most advanced successor.
struct Step {
    delay_us: u64,
    waiting: u64,
    applied: u64,
}

/// Runs for two minutes. Each function returns a successor's apply time per transaction in the given second.
fn simulate(
    seed: u64,
    clients: usize,
    transaction_us: u64,
    apply_us: &[&dyn Fn(u64) -> u64],
) -> Vec<Step> {
    let mut nodes: Vec<_> = apply_us.iter().map(|_| Successor::default()).collect();
    let (mut jitter, mut next_commits_us) = (Jitter(seed), vec![0_u64; clients]);
    let (mut throttle, mut delay_us, mut written) = (Throttle::default(), 0_u64, 0_u64);
    let step = |number: u64| {
        let at_ms = number * INTERVAL_MS;
        for next_us in next_commits_us.iter_mut().filter(|next_us| **next_us < at_ms * 1_000) {
            let period_us = jitter.vary(transaction_us) + delay_us;
            let commits = (at_ms * 1_000 - *next_us).div_ceil(period_us);
            written += commits;
            *next_us += commits * period_us;
        }
        // A report takes effect one interval later.
        delay_us = throttle.update(nodes.iter().map(|node| node.report), 1_000_000);
        for (node, apply_us) in nodes.iter_mut().zip(apply_us) {
            let apply_us = apply_us(at_ms / 1_000);
            if apply_us != BLOCKED {
                node.work(jitter.vary(INTERVAL_MS * 1_000), apply_us, written);
            }
            let backlog = node.meter.record(sample(at_ms, written, node.applied));
            node.report = backlog.or_else(|| node.meter.long_stall());
        }
        let applied = nodes.iter().map(|node| node.applied).max().unwrap_or(written);
        Step { delay_us, waiting: written - applied, applied }
    };
    (1..=120_000 / INTERVAL_MS).map(step).collect()
}

fn sample(at_ms: u64, received: u64, applied: u64) -> Sample {
    Sample { at_ms, received: Lsn(received), applied: Lsn(applied) }
}

fn has_no_delay(steps: &[Step]) -> bool {
    steps.iter().all(|step| step.delay_us == 0)
}

#[test]
fn sustained_overload_keeps_a_short_backlog_and_the_apply_rate() {
    // The peak accumulates before the first report, and no delay can drain more than one second per second.
    for load @ (clients, transaction_us, apply_us, peak_s, drained_s) in [
        (8, 200, 100, 4, 0),
        (8, 720, 100, 3, 0),
        (64, 10_000, 2_000, 13, 13),
        (32, 10_000, 7_000, 24, 28),
        (8, 40_000, 10_000, 4, 0),
        (16, 30_000, 24_000, 14, 18),
        (8, 100_000, 50_000, 5, 4),
        (1, 50_000, 500_000, 18, 27),
    ] {
        for seed in SEEDS {
            let steps = simulate(seed, clients, transaction_us, &[&|_| apply_us]);
            for (number, step) in steps.iter().enumerate() {
                let limit_s = if number < drained_s * STEPS_PER_S { peak_s } else { 4 };
                let backlog_us = step.waiting * apply_us;
                assert!(
                    backlog_us <= limit_s * 1_000_000,
                    "{backlog_us} us for {load:?}, seed {seed}"
                );
            }
            let busy_us = steps[steps.len() - 1].applied * apply_us;
            assert!(busy_us >= 114_000_000, "{busy_us} us for {load:?}, seed {seed}");
        }
    }
}

#[test]
fn throughput_follows_a_tenfold_increase_of_the_apply_rate_within_two_seconds() {
    for seed in SEEDS {
        let steps = simulate(seed, 32, 10_000, &[&|second| if second < 80 { 7_000 } else { 700 }]);
        let applied = steps[86 * STEPS_PER_S].applied - steps[82 * STEPS_PER_S].applied;
        assert!(applied * 700 >= 3_400_000, "{applied} transactions, seed {seed}");
    }
}

#[test]
fn a_slow_blocked_or_missing_successor_causes_no_delay() {
    let blocked = |second| if (5..20).contains(&second) { BLOCKED } else { 300 };
    let often_blocked = |second| if second % 6 < 2 { BLOCKED } else { 200 };
    for seed in SEEDS {
        assert!(has_no_delay(&simulate(seed, 8, 4_000, &[&|_| 300, &|_| 10_000])));
        assert!(has_no_delay(&simulate(seed, 8, 4_000, &[&|_| BLOCKED, &|_| BLOCKED])));
        assert!(has_no_delay(&simulate(seed, 8, 4_000, &[&blocked])));
        assert!(has_no_delay(&simulate(seed, 8, 4_000, &[&often_blocked])));
        assert!(has_no_delay(&simulate(seed, 8, 4_000, &[])));
    }
}

#[test]
fn a_blocked_successor_suspends_flow_control_only_for_thirty_seconds() {
    for seed in SEEDS {
        let steps = simulate(seed, 8, 4_000, &[&|_| BLOCKED, &|_| 1_000]);
        assert!(has_no_delay(&steps[..30 * STEPS_PER_S]));
        assert!(steps[90 * STEPS_PER_S..].iter().all(|step| step.waiting <= 4_000), "seed {seed}");
    }
}

#[test]
fn the_delay_ends_when_apply_becomes_fast_or_blocked() {
    for later_us in [100, BLOCKED] {
        let steps = simulate(1, 8, 4_000, &[&|second| if second < 30 { 5_000 } else { later_us }]);
        assert!(steps[29 * STEPS_PER_S].delay_us > 0);
        assert!(has_no_delay(&steps[34 * STEPS_PER_S..]));
    }
}

#[test]
fn the_delay_is_limited_and_can_be_disabled() {
    let overload = Some(Backlog { ms: 60_000, load_percent: 1_000 });
    for limit in [0, 1_000_000] {
        let mut throttle = Throttle::default();
        assert_eq!((0..20).map(|_| throttle.update([overload], limit)).max(), Some(limit));
    }
}

#[test]
fn catch_up_time_is_estimated_for_rare_commits_but_reported_only_if_a_delay_can_help() {
    for (gap_ms, is_reported) in [(2_000, true), (5_000, false)] {
        let mut meter = Meter::default();
        for at_ms in (0..=40_000).step_by(INTERVAL_MS as usize) {
            let report = meter.record(sample(at_ms, 100, at_ms / gap_ms));
            if at_ms >= 2 * gap_ms {
                assert_eq!(report.is_some(), is_reported);
                assert_eq!(meter.catch_up_ms(), (100 - at_ms / gap_ms) * gap_ms);
            }
        }
    }
}

#[test]
fn a_stall_counts_as_backlog_but_idleness_does_not() {
    let mut meter = Meter::default();
    let samples = [(0, 1, 1), (60_000, 1, 1), (62_000, 2, 1), (70_000, 2, 1), (71_000, 2, 2)];
    let estimates = samples.map(|(at_ms, received, applied)| {
        meter.record(sample(at_ms, received, applied));
        meter.catch_up_ms()
    });
    assert_eq!(estimates, [0, 0, 0, 8_000, 0]);
}

#[test]
fn runs_shrink_immediately_and_grow_gradually() {
    assert_eq!(next_run_limit(256, 256, 256 * 7_000), 14);
    assert_eq!(next_run_limit(14, 14, 60_000_000), 1);
    assert_eq!(next_run_limit(14, 14, 0), 28);
    assert_eq!(next_run_limit(256, 10, 1_000), 256);
}

#[test]
fn a_short_delay_is_spread_over_commits() {
    let delays = |delay_us| [0, 1, 2, 3].map(|commit| commit_delay_us(commit * delay_us, delay_us));
    assert_eq!(delays(500), [0, 1_000, 0, 1_000]);
    assert_eq!(delays(2_250), [2_000, 2_000, 2_000, 3_000]);
}
