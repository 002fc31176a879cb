//! The invariants hold with all safety rules, and the removal of each rule violates one.

use synapsedb_core::durability::Class;

use super::gaps::PROPOSAL_TIMEOUT_MS;
use super::world::World;
use super::{Config, Event, Invariant, Rule, Violation, run};

fn config(nodes: u16, without: Option<Rule>) -> Config {
    Config { nodes, trace: false, without }
}

#[test]
fn invariants_hold_and_every_situation_occurs() {
    for (nodes, seeds) in [(3, 60), (4, 20), (5, 20)] {
        let report = run(0..seeds, config(nodes, None)).unwrap_or_else(|error| panic!("{error}"));
        for event in [
            Event::Crash,
            Event::Pause,
            Event::Partition,
            Event::Failover,
            Event::Takeover,
            Event::TakeoverSuperseded,
            Event::LeaseAwaited,
            Event::QuorumAcknowledged,
            Event::LocalAcknowledged,
            Event::LateCommit,
            Event::Read,
            Event::OrphanSkipped,
            Event::OrphanReplayed,
            Event::OrphanDiscarded,
            Event::OrphansReverted,
            Event::GapOpened,
            Event::GapRepaired,
            Event::IncompletePrimaryReplaced,
            Event::IncompleteTakeover,
            Event::IncompleteNodeAvoided,
        ] {
            assert!(report.count(event) > 0, "no {event:?} with {nodes} nodes:\n{report}");
        }
        assert!(report.count(Event::Takeover) > 3 * seeds, "{report}");
        assert!(report.count(Event::QuorumAcknowledged) > 30 * seeds, "{report}");
    }
}

#[test]
fn seed_determines_the_history() {
    let config = config(3, None);
    assert_eq!(run(7..8, config), run(7..8, config));
    assert_ne!(run(7..8, config), run(8..9, config));
}

#[test]
fn random_faults_expose_each_removed_rule() {
    for (rule, invariant) in [
        (Rule::AwaitLease, Invariant::SingleWriter),
        (Rule::EndAtHighestPosition, Invariant::NoOrphanApplied),
        (Rule::CatchUp, Invariant::NoLostCommit),
        (Rule::AwaitQuorum, Invariant::NoLostCommit),
        (Rule::RespondUnderPermit, Invariant::NoLostCommit),
        (Rule::AwaitConfirmation, Invariant::NoOrphanApplied),
        (Rule::ConfirmUnderPermit, Invariant::NoOrphanApplied),
        (Rule::RevertOrphans, Invariant::Convergence),
        (Rule::AnnounceGap, Invariant::NoPartialTransaction),
    ] {
        let violation = (0..200)
            .filter_map(|seed| run(seed..seed + 1, config(3, Some(rule))).err())
            .find(|violation| violation.invariant == invariant);
        let seed = violation.unwrap_or_else(|| panic!("{invariant:?} holds without {rule:?}")).seed;
        assert_eq!(run(seed..seed + 1, config(3, None)).err(), None);
    }
}

/// Asserts that a scripted history violates `invariant` if and only if `rule` is removed.
fn assert_needs(
    nodes: u16,
    rule: Rule,
    invariant: Invariant,
    script: fn(&mut World) -> Result<(), Violation>,
) {
    let violated = |without: Option<Rule>| {
        let mut world = World::new(0, Config { trace: true, ..config(nodes, without) });
        world.has_clients = false;
        let result =
            world.run_for(2_000).and_then(|()| script(&mut world)).and_then(|()| world.heal());
        result.err().map(|violation| violation.invariant)
    };
    assert_eq!(violated(None), None);
    assert_eq!(violated(Some(rule)), Some(invariant));
}

#[test]
fn discarded_orphan_is_not_acknowledged_when_its_node_is_the_primary_again() {
    assert_needs(5, Rule::RespondInSameEpoch, Invariant::NoLostCommit, |world| {
        let (primary, leader, router) = (world.voters[0], world.voters[2], world.voters[4]);
        world.raft.leader = leader;
        // The router's cluster state misses both changes of the primary.
        world.cut(leader, router, 5_000);
        world.peers(primary).for_each(|peer| world.cut(primary, peer, 2_000));
        world.write(router, Class::Quorum);
        world.run_for(3_000)?;
        assert_eq!(world.report.count(Event::OrphanDiscarded), 1);
        world.appoint(primary);
        world.run_for(2_000)
    });
}

#[test]
fn node_that_cannot_reach_the_leader_commits_no_partial_transaction() {
    assert_needs(5, Rule::OutlastProposalTimeout, Invariant::NoPartialTransaction, |world| {
        let (leader, router, node) = (world.raft.leader, world.voters[1], world.voters[2]);
        let duration_ms = PROPOSAL_TIMEOUT_MS + 2_000;
        world[node].rejects_credit = true;
        world.cut(node, leader, duration_ms);
        world.write(router, Class::Quorum);
        for _ in 0..duration_ms / 50 {
            world.run_for(50)?;
            world.read(router, node);
        }
        Ok(())
    });
}

/// Every node receives the whole stream, so the replicas of a shard are simply the three nodes that receive it first.
#[test]
fn takeover_finds_a_gapless_stream_after_three_replicas_of_seven_nodes_fail() {
    assert_needs(7, Rule::AwaitQuorum, Invariant::NoLostCommit, |world| {
        let nodes = world.voters.clone();
        let (replicas, witness, lagging) = (&nodes[..3], nodes[3], &nodes[4..]);
        for replica in replicas {
            lagging.iter().for_each(|node| world.cut(*replica, *node, 1_000));
        }
        lagging.iter().for_each(|node| world.cut(witness, *node, 200));
        (0..3).for_each(|_| world.write(replicas[1], Class::Quorum));
        world.run_for(100)?;
        assert_eq!(world.report.count(Event::QuorumAcknowledged), 3);
        // Only the replicas receive this transaction, so it must not be acknowledged.
        replicas.iter().for_each(|replica| world.cut(*replica, witness, 1_000));
        world.write(replicas[1], Class::Quorum);
        world.run_for(100)?;
        let received: Vec<_> = nodes.iter().map(|it| world[*it].received.get(nodes[0]).0).collect();
        assert_eq!(received, [4, 4, 4, 3, 0, 0, 0]);
        replicas.iter().for_each(|replica| world.crash(*replica, 12_000));
        world.run_for(10_000)?;
        world.write(witness, Class::Quorum);
        world.run_for(1_000)?;
        assert_eq!(world.report.count(Event::QuorumAcknowledged), 4);
        assert!(nodes[3..].iter().all(|node| world[*node].database.debits.len() == 4));
        world.run_for(1_000)
    });
}
