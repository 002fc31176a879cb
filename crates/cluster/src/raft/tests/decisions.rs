//! The decision log in Raft: batches, snapshots, restarts, a lost leader and the stored format.

use std::ops::Range;

use synapsedb_core::outcome::Id;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::{self, Condition, Gid, Status};

use super::*;

fn gid(time: i64) -> Gid {
    Gid::new(Timestamp(time), node(1), Id::new(node(1), 0, 0), "bank").unwrap()
}

pub(super) fn commit(time: i64) -> two_phase::Command {
    two_phase::Command::Commit { gid: gid(time), time: Timestamp(time) }
}

fn log_of(node: &Node) -> DecisionLog {
    node.raft.decisions().borrow().clone()
}

/// Proposes the commits once, and waits until the proposer has them all.
async fn commit_all(proposer: &Node, times: Range<i64>) {
    times.clone().for_each(|time| proposer.raft.propose_decision(commit(time).into()));
    eventually("the commits are decided", || {
        let log = log_of(proposer);
        times
            .clone()
            .all(|time| matches!(log.status(&gid(time)), Status::Committed(_)))
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decisions_are_batched_and_survive_snapshots_and_restarts() {
    let cluster = TestCluster::new(3);
    let config =
        |number| Config { snapshot_entries: 5, keep_entries: 0, ..config(&cluster, number) };
    let first = start_with(&cluster, 1, config(1)).await;
    let second = start_with(&cluster, 2, config(2)).await;
    leader(&[&first, &second]).await;
    for time in 0..30 {
        commit_all([&first, &second][time as usize % 2], time..time + 1).await;
    }
    first.raft.propose_decision(two_phase::Command::Prune { gid: gid(0), known: 0 }.into());
    eventually("entries are purged", || {
        first.raft.status().purged_index.min(second.raft.status().purged_index).filter(|&at| at > 4)
    })
    .await;
    let before = second.raft.status().last_log_index.unwrap();
    commit_all(&second, 100..2_100).await;
    let entries = second.raft.status().last_log_index.unwrap() - before;
    assert!(entries < 500, "2000 decisions took {entries} entries");

    let third = start_with(&cluster, 3, config(3)).await;
    let nodes = [first, second, third];
    let is_complete = |node: &Node| log_of(node).retained() == 2_029;
    eventually("all have the log", || nodes.iter().all(is_complete).then_some(())).await;
    let expected = log_of(&nodes[0]);
    assert_eq!(expected.status(&gid(0)), Status::Expired);
    for node in nodes {
        node.stop().await;
    }
    // A node that runs alone can recover only from its file.
    for number in 1..=3 {
        let alone = start_with(&cluster, number, config(number)).await;
        assert!(log_of(&alone) == expected, "node {number}");
        alone.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_survives_a_leader_change_and_is_validated_when_applied() {
    let cluster = TestCluster::new(3);
    let mut nodes =
        vec![start(&cluster, 1).await, start(&cluster, 2).await, start(&cluster, 3).await];
    leader(&nodes.iter().collect::<Vec<_>>()).await;
    commit_all(&nodes[0], 0..1).await;
    let lost = leader(&nodes.iter().collect::<Vec<_>>()).await;
    nodes.remove(usize::from(lost.get() - 1)).stop().await;
    commit_all(&nodes[0], 1..2).await;

    let raft = &nodes[0].raft;
    let condition =
        Some(Condition { voters: two_phase::voters(&raft.state()), epoch: None, shard_version: 0 });
    raft.propose(register(&cluster, 1)).await.unwrap();
    raft.propose_decision(Proposal { command: commit(2), condition });
    let decision = eventually("it is decided", || log_of(&nodes[0]).decision(&gid(2)).cloned());
    assert_eq!(decision.await, two_phase::Decision::Abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_decisions_keeps_the_released_format() {
    let cluster = TestCluster::new(1);
    let alone =
        start_with(&cluster, 1, Config { snapshot_entries: 1, ..config(&cluster, 1) }).await;
    leader(&[&alone]).await;
    alone.raft.propose(register(&cluster, 1)).await.unwrap();
    eventually("a snapshot is stored", || alone.raft.status().snapshot_index).await;
    let read = |name| alone.raft.shared.store.read_meta::<serde_json::Value>(name);
    assert_eq!(read(store::name::DECISIONS).await.unwrap(), None);
    for name in [store::name::APPLIED, store::name::SNAPSHOT] {
        let stored = read(name).await.unwrap().unwrap().to_string();
        assert!(!stored.contains("decisions"), "{stored}");
    }
    commit_all(&alone, 0..1).await;
    assert_eq!(alone.raft.state().level, synapsedb_core::state::Level::TERMS);
}
