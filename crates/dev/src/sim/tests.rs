//! The rules hold for every seed, and the checkers detect each deliberate breakage.

use super::model::Rules;
use super::node::{Forget, Rigging};
use super::replica::Breakage;
use super::{Config, run};

#[test]
fn every_seed_is_safe_and_then_converges() {
    let (mut concurrent, mut crashes, mut lost) = (0, 0, 0);
    for seed in 0..60 {
        match run(seed, &Config::default()) {
            Ok(report) => {
                concurrent += report.concurrent;
                crashes += report.crashes;
                lost += report.lost;
            }
            Err(reason) => panic!("{reason}"),
        }
    }
    assert!(concurrent > 1_000 && crashes > 50 && lost > 1_000, "{concurrent} {crashes} {lost}");
}

#[test]
fn a_cluster_of_five_nodes_converges() {
    for seed in 1000..1010 {
        let config = Config { nodes: 5, transactions: 80, ..Config::default() };
        if let Err(reason) = run(seed, &config) {
            panic!("{reason}");
        }
    }
}

#[test]
fn a_seed_determines_the_result() {
    let runs = [(); 2].map(|()| format!("{:?}", run(7, &Config::default())));
    assert_eq!(runs[0], runs[1]);
}

/// The violation that a broken setting causes within a number of seeds.
fn found(rigging: Rigging, breakage: Breakage) -> Option<String> {
    let rules = Rules::all().into_iter().next();
    let config = Config { rigging, breakage, rules, check_every: 1, ..Config::default() };
    (0..200).find_map(|seed| run(seed, &config).err())
}

#[track_caller]
fn is_found(rigging: Rigging, breakage: Breakage, sign: &str) {
    let found = found(rigging, breakage);
    assert!(found.as_ref().is_some_and(|reason| reason.contains(sign)), "{found:?}");
}

#[test]
fn without_causal_delivery_effects_are_seen_before_their_causes() {
    let rigging = Rigging { without_causal_delivery: true, ..Rigging::default() };
    is_found(rigging, Breakage::default(), "before its cause");
}

#[test]
fn without_commit_wait_a_fast_clock_beats_a_later_write() {
    let rigging = Rigging { without_commit_wait: true, ..Rigging::default() };
    is_found(rigging, Breakage::default(), "instead of");
}

#[test]
fn without_tombstones_deleted_rows_reappear() {
    let breakage = Breakage { without_tombstones: true, ..Breakage::default() };
    is_found(Rigging::default(), breakage, "instead of");
}

#[test]
fn ignoring_the_earlier_claims_of_changed_rows_gives_wrong_results() {
    let breakage = Breakage { claims_of_present_rows_only: true, ..Breakage::default() };
    is_found(Rigging::default(), breakage, "instead of");
}

#[test]
fn pruning_writes_immediately_gives_wrong_results() {
    let rigging = Rigging { forget: Forget::AtOnce, ..Rigging::default() };
    is_found(rigging, Breakage::default(), "instead of");
}

/// It is not enough that every member has applied a write: an earlier transaction may still be in flight to one of
/// them.
#[test]
fn pruning_writes_once_all_nodes_have_applied_them_gives_wrong_results() {
    let rigging = Rigging { forget: Forget::Applied, ..Rigging::default() };
    is_found(rigging, Breakage::default(), "instead of");
}
