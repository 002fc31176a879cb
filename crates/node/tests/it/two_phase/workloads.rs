//! Contended transactions on all three nodes, with and without faults, and proof that each check can fail.

use std::collections::BTreeSet;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use synapsedb_dev::transactions::Operation::{
    Claim, DeleteParent, Increment, InsertChild, InsertDependent, Transfer,
};
use synapsedb_dev::transactions::{Check, Operation, Outcome, Violation, Workload};
use synapsedb_dev::{Cluster, Node};

use super::fixture::{crash, exclusive_tolerant, private, private_tolerant};
use crate::{failover, skip};

const SEED: u64 = 7;
const NODES: [u16; 3] = [1, 2, 3];

/// Transactions of which at most one may commit, and the check that fails if all of them do.
const RACES: [(Check, &[Operation]); 6] = [
    (
        Check::Balances,
        &[Transfer { from: 0, to: 1 }, Transfer { from: 0, to: 2 }, Transfer { from: 3, to: 0 }],
    ),
    (Check::Counters, &[Increment(0); 3]),
    (Check::Names, &[Claim(1_000_000); 3]),
    (Check::Children, &[DeleteParent(1_997), InsertChild(1_997)]),
    (Check::Dependents, &[InsertDependent(1_998), DeleteParent(1_998)]),
    (Check::Parents, &[DeleteParent(1_999); 3]),
];

fn failed(violations: &[Violation]) -> BTreeSet<Check> {
    violations.iter().map(|violation| violation.check).collect()
}

async fn assert_correct(workload: &Workload<'_>) {
    let violations = workload.check().await.unwrap();
    assert!(violations.is_empty(), "{violations:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_on_all_nodes_lose_no_update_and_break_no_constraint() {
    let cluster = exclusive_tolerant().await;
    let workload = Workload::create(&cluster).await;
    for (check, operations) in RACES {
        let outcomes = workload.race("majority", operations).await.unwrap();
        let losers = outcomes.iter().filter(|outcome| outcome.sqlstate() == Some("40001"));
        let is_decided =
            outcomes.contains(&Outcome::Acknowledged) && losers.count() == outcomes.len() - 1;
        assert!(is_decided, "{check:?}: {outcomes:#?}");
    }
    assert_correct(&workload).await;

    let writers = workload.start(&["majority", "majority", "all"], SEED);
    workload.progress(&NODES, 60).await.unwrap();
    writers.stop().await;
    assert_eq!(workload.unexpected_failures(), []);
    assert_correct(&workload).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_check_fails_in_scope_local_or_when_its_rule_is_broken() {
    let cluster = private_tolerant().await;
    let workload = Workload::create(&cluster).await;
    assert_correct(&workload).await;
    let mut expected = BTreeSet::from([Check::Conflicts]);
    for (check, operations) in RACES {
        let outcomes = workload.race("local", operations).await.unwrap();
        assert!(outcomes.iter().all(|outcome| *outcome == Outcome::Acknowledged), "{outcomes:?}");
        expected.insert(check);
        assert_eq!(failed(&workload.check().await.unwrap()), expected);
    }

    // Scope `local` does not violate the remaining checks. First, two clients receive the wrong response.
    let mut outcomes = workload.outcomes();
    outcomes.insert(1, Outcome::Rejected { sqlstate: "40001".into(), message: String::new() });
    outcomes.insert(u64::MAX, Outcome::Acknowledged);
    let violations = workload.inspect(&outcomes).await.unwrap();
    assert_eq!(failed(&violations), &expected | &[Check::Acknowledged, Check::Rejected].into());

    // Then node 2 cannot apply a row, and node 3 has a prepared transaction that is never finished.
    let constraint =
        "set session_replication_role = replica; alter table journal add check (id > 0)";
    cluster.node(2).agent_server().sql(constraint).await;
    cluster.node(1).sql("insert into journal values (0, 'rejected on node 2', 0)").await;
    cluster.node(3).sql("begin; prepare transaction 'abandoned'").await;
    expected.extend([Check::Equality, Check::Quarantine, Check::Prepared]);
    assert_eq!(failed(&workload.check().await.unwrap()), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn mixed_scopes_converge() {
    let cluster = private().await;
    failover::pause(&cluster).await;
    let workload = Workload::create(&cluster).await;
    let writers = workload.start(&["majority", "all", "local"], SEED);
    workload.progress(&NODES, 30).await.unwrap();
    writers.stop().await;
    // A local transaction can still overwrite a global one, which breaks the workload's invariants.
    let guaranteed =
        [Check::Acknowledged, Check::Rejected, Check::Equality, Check::Quarantine, Check::Prepared];
    let mut violations = workload.check().await.unwrap();
    violations.retain(|violation| guaranteed.contains(&violation.check));
    assert!(violations.is_empty(), "{violations:#?}");
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillAgent,
    KillServer,
    KillBoth,
    Partition,
}

impl Fault {
    fn inject(self, node: &Node) {
        match self {
            Self::KillAgent => node.kill_agent(),
            Self::KillServer => node.kill_postgres(),
            Self::KillBoth => crash(node),
            Self::Partition => node.cut_off(),
        }
    }

    fn repair(self, node: &Node) {
        match self {
            Self::KillAgent | Self::KillBoth => node.start(),
            // The agent restarts its server.
            Self::KillServer => {}
            Self::Partition => node.rejoin(),
        }
    }
}

/// Injects the faults one after another, on nodes in a seeded order. The other two nodes must commit during each fault.
async fn survive(cluster: &Cluster, faults: &[Fault]) {
    let mut victims = NODES;
    victims.shuffle(&mut StdRng::seed_from_u64(SEED));
    let workload = Workload::create(cluster).await;
    let writers = workload.start(&["majority"; 3], SEED);
    workload.progress(&NODES, 5).await.unwrap();
    for (fault, victim) in faults.iter().zip(victims.into_iter().cycle()) {
        eprintln!("{fault:?} on node {victim}");
        fault.inject(cluster.node(victim));
        let survivors: Vec<_> = NODES.into_iter().filter(|node| *node != victim).collect();
        workload.progress(&survivors, 15).await.unwrap();
        fault.repair(cluster.node(victim));
        workload.progress(&NODES, 5).await.unwrap();
    }
    writers.stop().await;
    cluster.wait_ready().await;
    assert_correct(&workload).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn majority_commits_while_agents_and_servers_are_killed() {
    survive(&private().await, &[Fault::KillBoth, Fault::KillAgent, Fault::KillServer]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn majority_commits_while_a_node_is_partitioned() {
    let cluster = private().await;
    if let Err(reason) = cluster.node(1).can_be_cut_off() {
        return skip(&reason);
    }
    survive(&cluster, &[Fault::Partition; 2]).await;
}
