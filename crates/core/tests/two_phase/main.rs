//! Checks two-phase commit in a model of three nodes, in which the product code takes every protocol decision.
//!
//! Each search is exhaustive within the bounds of its [`Scenario`]. The product of all bounds is too large, so the
//! searches with two transactions allow fewer kinds of delay than those with one. `--nocapture` prints state counts.
//!
//! The model has one row, atomic Raft commits and a fixed membership. It has no clock skew, constraints, DDL, shards,
//! primary terms or locks of unprepared transactions.

#![allow(clippy::unwrap_used)]

mod agent;
mod copies;
mod histories;
mod interface;
mod invariants;
mod model;
mod rules;
mod scenario;
mod search;
mod server;
mod shards;
mod world;

use synapsedb_core::two_phase::Scope;

use crate::scenario::Fault::{Crash, Loss};
use crate::scenario::{A, B, C, RIVALS, SINGLE, Scenario};

const LOSSY_RIVALS: Scenario = Scenario { lossy: true, ..RIVALS };
const SLOW: Scenario = Scenario { slow_raft: true, slow_statements: true, pruning: true, ..SINGLE };

fn check(scenario: Scenario) {
    if let Err(found) = search::explore(scenario, &[]) {
        panic!("{:?} after {:?}", found.violation, found.trace);
    }
}

#[test]
fn one_rival_wins_without_timeouts() {
    for scope in [Scope::Majority, Scope::All] {
        check(Scenario { scope, slow_raft: true, slow_statements: true, pruning: true, ..RIVALS });
    }
}

#[test]
fn one_rival_wins_with_a_node_down() {
    for origins in [&[A, B], &[A, A]] {
        check(Scenario {
            origins,
            down: Some(C),
            slow_raft: true,
            slow_statements: true,
            ..RIVALS
        });
    }
}

#[test]
fn invariants_hold_for_rivals_that_ask_one_voter_first() {
    for preferred in [&[B, A], &[B, C], &[C, A], &[C, C]] {
        check(Scenario { preferred, slow_raft: true, slow_statements: true, ..RIVALS });
        check(Scenario { preferred, faults: &[Crash, Loss], ..LOSSY_RIVALS });
    }
}

#[test]
fn invariants_hold_for_rivals_with_early_timeout_and_crash() {
    check(Scenario { early_timeouts: 1, faults: &[Crash], ..LOSSY_RIVALS });
}

#[test]
fn invariants_hold_for_rivals_with_early_timeout_and_lost_node() {
    check(Scenario { early_timeouts: 1, faults: &[Loss], ..LOSSY_RIVALS });
}

#[test]
fn invariants_hold_for_rivals_with_slow_statements_and_fault() {
    check(Scenario { slow_statements: true, faults: &[Crash, Loss], ..LOSSY_RIVALS });
}

#[test]
fn invariants_hold_for_rivals_with_pruning_and_fault() {
    check(Scenario { pruning: true, faults: &[Crash, Loss], ..LOSSY_RIVALS });
}

#[test]
fn invariants_hold_for_rivals_with_slow_raft() {
    check(Scenario { slow_raft: true, ..LOSSY_RIVALS });
}

#[test]
fn invariants_hold_for_rivals_in_scope_all_with_fault() {
    check(Scenario {
        scope: Scope::All,
        early_timeouts: 1,
        faults: &[Crash, Loss],
        ..LOSSY_RIVALS
    });
}

#[test]
fn invariants_hold_for_rivals_with_local_update() {
    check(Scenario { local_writers: &[A, B, C], ..LOSSY_RIVALS });
}

#[test]
fn invariants_hold_for_rivals_of_one_origin_with_pruning() {
    check(Scenario {
        origins: &[A, A],
        pruning: true,
        early_timeouts: 1,
        faults: &[Crash, Loss],
        ..LOSSY_RIVALS
    });
}

#[test]
fn invariants_hold_for_one_transaction_with_all_delays_and_fault() {
    check(Scenario { early_timeouts: 2, faults: &[Crash, Loss], ..SLOW });
}

#[test]
fn invariants_hold_for_keyless_insert_with_all_delays_and_fault() {
    check(Scenario { updates_row: false, faults: &[Crash, Loss], ..SLOW });
}

#[test]
fn invariants_hold_for_local_update_with_fault() {
    check(Scenario {
        local_writers: &[A, B],
        faults: &[Crash, Loss],
        early_timeouts: 2,
        slow_raft: false,
        ..SLOW
    });
}
