//! Scripted histories. Each passes with every continuation, and fails when a rule that it depends on is bypassed.

use std::collections::BTreeSet;

use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::policy::{self, Effect, Policy, Write};
use synapsedb_core::version::{RowVersion, VersionVector};

use crate::agent::clock;
use crate::model::node_id;
use crate::scenario::{A, B, C, Fault, R, RIVALS, Rule, SINGLE, Scenario, T, U};
use crate::search::explore;
use crate::server::copies;
use crate::world::Action::{self, *};
use crate::world::Violation::{self, *};
use crate::world::{World, bit};

/// The first proposal of a history.
const COMMIT_PROPOSAL: Action = DeliverProposal(0);

/// A and B prepare T, and the coordinator proposes the commit.
const VOTES_OF_A_AND_B: &[Action] =
    &[Prepare(T), DeliverRequest(B, T), Run(B, T), DeliverYes(B, T)];

/// B is named as the substitute, publishes T, and updates the row.
const B_PUBLISHES_AND_UPDATES: &[Action] =
    &[TimeOutBranch(B, T), NotifyBranch(B, T), UpdateLocally(B)];

/// Returns the state at the end of the script.
#[track_caller]
fn play(scenario: Scenario, script: &[&[Action]], rules: &[(Rule, Violation)]) -> World {
    let script = script.concat();
    for &(rule, expected) in rules {
        let found = explore(scenario.without(rule), &script).unwrap_err();
        assert_eq!(found.violation, expected, "without {rule:?}: {:?}", found.trace);
    }
    explore(scenario, &script).unwrap()
}

/// U is the row's only head, so there is no conflict for any policy to resolve.
#[track_caller]
fn assert_update_survives(world: &World) {
    for node in &world.nodes {
        assert_eq!((node.committed, node.heads, node.prepared), (bit(T) | bit(U), bit(U), 0));
    }
}

/// How many of the five conflict policies choose U, the second entry of B's stream, if T is identified by this copy.
fn policies_that_keep_update((origin, lsn): (NodeId, Lsn)) -> usize {
    let (nothing, changed) = (VersionVector::new(), BTreeSet::from([1]));
    let seen = VersionVector::from_iter([(node_id(B), Lsn(1))]);
    let write = |version: RowVersion, seen| Write {
        version,
        ran_on: version.origin,
        seen,
        effect: Effect::Update,
        changed: &changed,
    };
    let update = RowVersion { commit_time: clock(U), origin: node_id(B), lsn: Lsn(2) };
    let writes =
        [write(RowVersion { commit_time: clock(T), origin, lsn }, &nothing), write(update, &seen)];
    let policies = [
        Policy::LastWriteWins,
        Policy::FirstWriteWins,
        Policy::OriginWins(node_id(A)),
        Policy::MergeColumns,
        Policy::Function("merge".into()),
    ];
    let decider = |policy| policy::settle(policy, false, &writes).unwrap().decider();
    policies.iter().filter(|policy| decider(policy) == Some(update)).count()
}

#[test]
fn update_survives_the_late_commit_of_a_returning_origin() {
    let scenario = Scenario { faults: &[Fault::Crash], local_writers: &[B], ..SINGLE };
    let script = [
        VOTES_OF_A_AND_B,
        &[COMMIT_PROPOSAL, Crash(A)],
        B_PUBLISHES_AND_UPDATES,
        &[Receive(C, B), Receive(C, B), NotifyBranch(A, T)],
        &[Receive(A, B), Receive(A, B), Receive(B, A), Receive(C, A)],
    ];
    let rules = [
        (Rule::CommitTime, WrongCommitTime),
        (Rule::SkipSecondCopy, AppliedTwice),
        (Rule::EitherCopyIsSeen, LaterWriteAtRisk),
    ];
    assert_update_survives(&play(scenario, &script, &rules));
}

#[test]
fn late_vote_prepares_as_the_apply_worker_arrives() {
    let script = [
        VOTES_OF_A_AND_B,
        &[DeliverRequest(C, T), COMMIT_PROPOSAL, NotifyBranch(A, T)],
        &[Receive(C, A), Run(C, T), Receive(C, A)],
    ];
    for (updates_row, rule) in
        [(true, (Rule::AdoptVote, Stuck)), (false, (Rule::CancelVote, PreparedAfterCommit))]
    {
        let world = play(Scenario { updates_row, ..SINGLE }, &script, &[rule]);
        assert_eq!((world.nodes[C].committed, world.nodes[C].prepared), (bit(T), 0));
    }
}

#[test]
fn one_of_two_waiting_rivals_commits_with_a_node_down() {
    let script: [&[Action]; 3] = [
        &[Prepare(T), Prepare(R), DeliverRequest(B, T), DeliverRequest(A, R)],
        &[Run(B, T), NotifyBranch(B, R), Run(B, T)],
        &[DeliverYes(B, T), DeliverProposal(1)],
    ];
    let world = play(Scenario { down: Some(C), ..RIVALS }, &script, &[(Rule::Wound, Stuck)]);
    assert_eq!(world.transactions.map(|t| t.is_committed), [Some(true), Some(false)]);
}

#[test]
fn one_rival_commits_when_a_preferred_voter_is_frozen() {
    let scenario = Scenario { down: Some(C), preferred: &[C, A], ..RIVALS };
    let script: [&[Action]; 3] = [
        &[Prepare(T), Prepare(R), DeliverRequest(A, R), Delay(T), DeliverRequest(B, T)],
        &[Run(B, T), NotifyBranch(B, R), Run(B, T)],
        &[DeliverYes(B, T), DeliverProposal(1)],
    ];
    let world = play(scenario, &script, &[(Rule::AskReserveAfterDelay, Stuck)]);
    assert_eq!(world.transactions.map(|t| t.is_committed), [Some(true), Some(false)]);
}

#[test]
fn voter_crashes_between_prepare_and_vote() {
    let scenario = Scenario { faults: &[Fault::Crash], ..SINGLE };
    // The search covers the continuations in which the vote is lost, and those in which the request is repeated.
    let script: [&[Action]; 1] = [&[Prepare(T), DeliverRequest(B, T), Run(B, T), Crash(B)]];
    let world = play(scenario, &script, &[(Rule::RecoverPrepared, Stuck)]);
    assert_eq!(world.nodes[B].prepared, bit(T));
}

#[test]
fn commit_proposal_arrives_after_pruning() {
    let script = [
        VOTES_OF_A_AND_B,
        &[TimeOutCoordinator(T), DeliverProposal(1), NotifyCoordinator(T)],
        &[NotifyBranch(A, T), NotifyBranch(B, T), Prune(T)],
    ];
    let world =
        play(Scenario { pruning: true, ..SINGLE }, &script, &[(Rule::LowWaterMark, TwoOutcomes)]);
    assert_eq!(world.unreliable_proposals & 1, 1, "the commit proposal is still in the network");
    assert_eq!(world.transactions[T].is_committed, Some(false));
}

#[test]
fn node_that_missed_a_pruned_commit_rolls_back_and_applies_the_copy() {
    let script = [
        VOTES_OF_A_AND_B,
        &[DeliverRequest(C, T), Run(C, T), COMMIT_PROPOSAL, NotifyBranch(A, T), Receive(B, A)],
        &[Prune(T), NotifyBranch(C, T)],
    ];
    let world = play(Scenario { pruning: true, ..SINGLE }, &script, &[]);
    assert_eq!((world.nodes[C].committed, world.nodes[C].prepared), (0, 0));
}

#[test]
fn update_survives_when_origin_and_substitute_both_publish() {
    let scenario = Scenario { local_writers: &[B], ..SINGLE };
    let start = [VOTES_OF_A_AND_B, &[COMMIT_PROPOSAL, NotifyBranch(A, T)], B_PUBLISHES_AND_UPDATES];
    let others = [Receive(A, B), Receive(A, B), Receive(B, A)];
    for order in [[A, B, B], [B, A, B], [B, B, A]] {
        let script = [&start.concat()[..], &order.map(|stream| Receive(C, stream)), &others];
        let rules =
            [(Rule::SkipSecondCopy, AppliedTwice), (Rule::EitherCopyIsSeen, LaterWriteAtRisk)];
        let world = play(scenario, &script, &rules);
        assert_update_survives(&world);
        // U had seen only B's copy. A node that identified T by A's copy alone would lose U under some policies.
        let known = copies(&world, world.nodes[C].positions, T);
        let counts: Vec<_> = known.iter().map(policies_that_keep_update).collect();
        assert_eq!(counts, [2, 5]);
    }
}
