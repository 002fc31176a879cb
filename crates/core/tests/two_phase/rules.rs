//! Shows that every rule is necessary and that the search can fail: bypassing a rule breaks an invariant.

use synapsedb_core::two_phase::Scope;

use crate::scenario::Fault::{Crash, Loss};
use crate::scenario::{B, RIVALS, Rule, SINGLE, Scenario};
use crate::search::explore;
use crate::world::Violation;

const CRASH: Scenario = Scenario { faults: &[Crash], ..SINGLE };
const LOSS: Scenario = Scenario { faults: &[Loss], ..SINGLE };
const KEYLESS: Scenario = Scenario { updates_row: false, ..SINGLE };
const PRUNING: Scenario = Scenario { pruning: true, ..SINGLE };

/// The scenario passes with the rule, and fails without it.
#[track_caller]
fn assert_necessary(rule: Rule, scenario: Scenario, expected: Violation) {
    explore(scenario, &[]).unwrap();
    let found = explore(scenario.without(rule), &[]).unwrap_err();
    assert_eq!(found.violation, expected, "{:?}", found.trace);
}

#[test]
fn commit_needs_a_quorum() {
    assert_necessary(Rule::Quorum, RIVALS, Violation::LostUpdate);
}

#[test]
fn voter_applies_seen_writes_first() {
    assert_necessary(Rule::AwaitSeenWrites, RIVALS, Violation::Stuck);
}

#[test]
fn voter_checks_row_versions() {
    assert_necessary(Rule::CheckVersions, RIVALS, Violation::LostUpdate);
}

#[test]
fn voter_prepares_only_after_its_checks() {
    let scenario = Scenario { lossy: true, ..RIVALS };
    assert_necessary(Rule::CheckBeforePrepare, scenario, Violation::LostUpdate);
}

#[test]
fn older_vote_wounds_younger_rival() {
    assert_necessary(Rule::Wound, Scenario { scope: Scope::All, ..RIVALS }, Violation::Stuck);
}

#[test]
fn first_decision_is_final() {
    assert_necessary(Rule::CompareAndSet, SINGLE, Violation::TwoOutcomes);
}

#[test]
fn low_water_mark_refuses_late_commit() {
    // The search first finds a commit that is recorded and pruned forever. A scripted history shows two outcomes.
    assert_necessary(Rule::LowWaterMark, PRUNING, Violation::Livelock);
}

#[test]
fn prepared_node_aborts_only_through_raft() {
    assert_necessary(Rule::AbortThroughRaft, SINGLE, Violation::TwoOutcomes);
}

#[test]
fn branch_aborts_abandoned_transaction() {
    assert_necessary(Rule::AbortOnTimeout, LOSS, Violation::Stuck);
}

#[test]
fn expired_transaction_is_rolled_back() {
    assert_necessary(Rule::PresumeAbort, PRUNING, Violation::Stuck);
}

#[test]
fn publisher_uses_decided_commit_time() {
    assert_necessary(Rule::CommitTime, SINGLE, Violation::WrongCommitTime);
}

#[test]
fn substitute_publishes_for_lost_origin() {
    assert_necessary(Rule::Substitute, LOSS, Violation::Stuck);
}

#[test]
fn stream_of_lost_node_is_relayed() {
    assert_necessary(Rule::Relay, LOSS, Violation::Diverged);
}

#[test]
fn apply_worker_cancels_running_vote() {
    assert_necessary(Rule::CancelVote, KEYLESS, Violation::PreparedAfterCommit);
}

#[test]
fn apply_worker_adopts_prepared_vote() {
    assert_necessary(Rule::AdoptVote, SINGLE, Violation::Stuck);
}

#[test]
fn applied_transaction_is_not_voted_on() {
    assert_necessary(Rule::NoVoteAfterApply, KEYLESS, Violation::PreparedAfterCommit);
}

#[test]
fn second_copy_is_skipped() {
    assert_necessary(Rule::SkipSecondCopy, SINGLE, Violation::AppliedTwice);
}

#[test]
fn either_copy_counts_as_seen() {
    assert_necessary(
        Rule::EitherCopyIsSeen,
        Scenario { local_writers: &[B], ..SINGLE },
        Violation::LaterWriteAtRisk,
    );
}

#[test]
fn pruning_waits_for_a_majority() {
    let scenario = Scenario { pruning: true, ..RIVALS };
    assert_necessary(Rule::PruneAfterMajority, scenario, Violation::LostUpdate);
}

#[test]
fn late_pruning_spares_a_commit_with_a_new_substitute() {
    let scenario = Scenario { slow_raft: true, ..PRUNING };
    assert_necessary(Rule::PruneKnowsSubstitutes, scenario, Violation::AppliedTwice);
}

#[test]
fn pruning_with_substitutes_waits_for_every_member() {
    assert_necessary(Rule::PruneAfterAllCommitted, PRUNING, Violation::AppliedTwice);
}

#[test]
fn pruning_waits_for_every_copy() {
    assert_necessary(Rule::PruneAfterAllCopies, PRUNING, Violation::AppliedTwice);
}

#[test]
fn recovery_reads_prepared_transactions() {
    assert_necessary(Rule::RecoverPrepared, CRASH, Violation::Stuck);
}

#[test]
fn recovery_reads_committed_transactions() {
    assert_necessary(Rule::RecoverCommitted, CRASH, Violation::AppliedTwice);
}

#[test]
fn recovery_terminates_old_sessions() {
    assert_necessary(Rule::TerminateOldSessions, CRASH, Violation::Stuck);
}
