//! The performance targets that the router must meet relative to the other routes of the same run.
//!
//! A machine's speed may change by half within a run. Each round therefore compares consecutive measurements, and the
//! target applies to the median of these comparisons, not to the comparison of two medians.

use std::fmt;

use serde::Serialize;

use super::Route;
use super::pgbench::Protocol;
use super::session_state::{INSERT, PLAIN, SETTER, figure};
use crate::bench::report::median;

/// Bytes of resident memory that an idle client may cost.
const IDLE_BYTES_MAX: f64 = 4096.0;
/// The maximum ratio of the 99th percentile to the median latency with thousands of clients.
const CROWD_SPREAD_MAX: f64 = 3.0;
/// The share of PgBouncer's speed that a large result must reach.
const COPY_SHARE_MIN: f64 = 0.95;
/// The share of the baseline's throughput that the router must reach.
const BASELINE_SHARE_MIN: f64 = 0.95;
/// The share of a plain function's throughput that a function with `set_config` must reach.
const SETTER_SHARE_MIN: f64 = 0.5;

/// Returns the values of a figure, one per round; none if it was not measured.
type Values<'a> = dyn Fn(&str, Route) -> &'a [f64] + 'a;

/// A target, and whether it was met.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Judged {
    what: String,
    value: f64,
    bar: f64,
    /// Whether the target is an upper bound rather than a lower bound.
    at_most: bool,
    met: bool,
}

impl fmt::Display for Judged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.met { "met   " } else { "missed" };
        let sign = if self.at_most { "<=" } else { ">=" };
        write!(f, "{verdict} {}: {:.2} (bar {sign} {:.2})", self.what, self.value, self.bar)
    }
}

fn at_most(what: &str, value: f64, bar: f64) -> Judged {
    Judged { what: what.to_owned(), value, bar, at_most: true, met: value <= bar }
}

fn at_least(what: &str, value: f64, bar: f64) -> Judged {
    Judged { what: what.to_owned(), value, bar, at_most: false, met: value >= bar }
}

/// Evaluates all targets whose figures were measured.
pub(super) fn judge(values: &Values<'_>, clients: &[u32]) -> Vec<Judged> {
    let mut bars = Vec::new();
    let share = |what: &str, other| compare(values, what, other, |ours, theirs| ours / theirs);
    for protocol in Protocol::ALL {
        for clients in clients {
            let point = format!("{}, {clients} clients", protocol.name());
            let tps = format!("tps, {point}");
            if let Some(share) = share(&tps, Route::Pgbouncer) {
                bars.push(at_least(&format!("{tps}, by PgBouncer's"), share, 1.0));
            }
            if let Some(share) = share(&tps, Route::Haproxy).filter(|_| *clients > 1) {
                bars.push(at_least(&format!("{tps}, by HAProxy's"), share, 1.0));
            }
            let cost = format!("cost, {point}");
            if let Some(share) = share(&cost, Route::Pgbouncer) {
                bars.push(at_most(&format!("{cost}, by PgBouncer's"), share, 1.0));
            }
            let added = format!("added time p50, {point}");
            if let Some(more) =
                compare(values, &added, Route::Pgbouncer, |ours, theirs| ours - theirs)
            {
                bars.push(at_most(&format!("{added}, us more than PgBouncer's"), more, 0.0));
            }
        }
    }
    for &clients in clients {
        for script in Protocol::ALL.map(Protocol::name).into_iter().chain([PLAIN, INSERT]) {
            let tps = figure(script, clients);
            let what = format!("{tps}, by the baseline's");
            bars.extend(
                share(&tps, Route::Baseline)
                    .map(|share| at_least(&what, share, BASELINE_SHARE_MIN)),
            );
        }
        let [setter, plain] =
            [SETTER, PLAIN].map(|script| values(&figure(script, clients), Route::Synapsedb));
        let shares: Vec<_> =
            setter.iter().zip(plain).map(|(setter, plain)| setter / plain).collect();
        let what = format!("{}, by the plain function's", figure(SETTER, clients));
        bars.extend(median(&shares).map(|share| at_least(&what, share, SETTER_SHARE_MIN)));
    }
    let alone = |what: &str, bar| Some(at_most(what, median(values(what, Route::Synapsedb))?, bar));
    bars.extend(alone(super::crowd::PER_CLIENT, IDLE_BYTES_MAX));
    bars.extend(alone(super::crowd::SPREAD, CROWD_SPREAD_MAX));
    bars.extend(alone(super::crowd::ERRORS, 0.0));
    if let Some(share) = share(super::copy::SPEED, Route::Pgbouncer) {
        let what = format!("{}, by PgBouncer's", super::copy::SPEED);
        bars.push(at_least(&what, share, COPY_SHARE_MIN));
    }
    bars
}

/// The median of the per-round comparisons of the router with another route; `None` if either was not measured.
fn compare(values: &Values<'_>, what: &str, other: Route, by: fn(f64, f64) -> f64) -> Option<f64> {
    let rounds = values(what, Route::Synapsedb).iter().zip(values(what, other));
    median(&rounds.map(|(ours, theirs)| by(*ours, *theirs)).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_missed_only_if_the_router_is_worse_than_pgbouncer() {
        let values = |what: &str, route| -> &[f64] {
            match (what, route) {
                ("tps, simple, 16 clients", Route::Synapsedb) => &[9.0],
                ("tps, simple, 16 clients", Route::Pgbouncer) => &[10.0],
                ("cost, simple, 16 clients", Route::Synapsedb) => &[20.0],
                ("cost, simple, 16 clients", Route::Pgbouncer) => &[25.0],
                _ => &[],
            }
        };
        let judged = judge(&values, &[16]);
        assert_eq!(judged.iter().map(|bar| bar.met).collect::<Vec<_>>(), [false, true]);
        assert!(judged[0].to_string().starts_with("missed tps, simple, 16 clients"));
    }

    #[test]
    fn routes_are_compared_within_each_round() {
        // The machine slows down by half and more; the router is a tenth faster in each round.
        let values = |what: &str, route| -> &[f64] {
            match (what, route) {
                ("tps, simple, 16 clients", Route::Synapsedb) => &[110.0, 55.0, 33.0],
                ("tps, simple, 16 clients", Route::Pgbouncer) => &[100.0, 50.0, 30.0],
                ("added time p50, simple, 16 clients", Route::Synapsedb) => &[50.0, 90.0, 70.0],
                ("added time p50, simple, 16 clients", Route::Pgbouncer) => &[45.0, 91.0, 80.0],
                _ => &[],
            }
        };
        let judged = judge(&values, &[16]);
        let figures: Vec<_> = judged.iter().map(|bar| (bar.value * 100.0).round()).collect();
        assert_eq!(figures, [110.0, -100.0]);
    }
}
