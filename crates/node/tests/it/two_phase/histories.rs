//! Votes that are late, that block each other, or whose node fails.

use synapsedb_dev::transactions::{self, Outcome, PREPARED};

use super::fixture::{
    Counter, HeldCommit, client, commit_with_retries, crash, exclusive, exclusive_tolerant,
    prepare_on_node_2, wait_for,
};

#[tokio::test(flavor = "multi_thread")]
async fn late_vote_and_apply_worker_commit_the_transaction_once() {
    const ROUNDS: usize = 8;
    let cluster = exclusive_tolerant().await;
    let counter = Counter::create(&cluster, "late_vote").await;
    let late = cluster.node(3);
    for round in 0..ROUNDS {
        let connect = async || client(&cluster, 1, "majority").await;
        let HeldCommit { commit, locks: [second, third] } =
            HeldCommit::start(&cluster, connect, counter.table, &counter.increment).await;
        // A paused agent finds both the result of its vote and the origin's copy when it resumes.
        let is_paused = round % 4 == 3;
        if is_paused {
            late.pause_agent();
        }
        second.release().await;
        if round % 4 == 0 {
            // The apply worker reaches the transaction while the vote still waits.
            counter.wait_for(cluster.node(2), round + 1).await;
        }
        assert_eq!(commit.await.unwrap(), Outcome::Acknowledged, "round {round}");
        third.release().await;
        if is_paused {
            late.resume();
        }
        counter.assert_value(&cluster, round + 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_rivals_commits_while_the_third_node_is_down() {
    const ROUNDS: usize = 5;
    let cluster = exclusive_tolerant().await;
    let counter = Counter::create(&cluster, "rivals").await;
    let (first, second) =
        (client(&cluster, 1, "majority").await, client(&cluster, 2, "majority").await);
    crash(cluster.node(3));
    // Waits for a Raft leader.
    commit_with_retries(&first, &counter.increment).await;
    for round in 1..=ROUNDS {
        for (node, rival) in [(1, &first), (2, &second)] {
            counter.wait_for(cluster.node(node), round).await;
            rival.begin(&counter.increment).await.unwrap();
        }
        let outcomes: [Outcome; 2] = tokio::join!(first.commit(), second.commit()).into();
        let has_winner = outcomes.contains(&Outcome::Acknowledged);
        let has_loser = outcomes.iter().any(|outcome| outcome.sqlstate() == Some("40001"));
        assert!(has_winner && has_loser, "round {round}: {outcomes:?}");
    }
    cluster.node(3).start();
    counter.assert_value(&cluster, ROUNDS + 1).await;
}

/// A restarted voter accepts any transaction that it finds prepared, so PREPARE must wait for the version check. The
/// WAL shows even a PREPARE that was rolled back immediately, so the result does not depend on the time of the crash.
#[tokio::test(flavor = "multi_thread")]
async fn voter_that_crashes_after_a_failed_version_check_has_never_prepared() {
    // The prefix keeps the agent from treating the slot as a client's.
    const CREATE_SLOT: &str = "select pg_create_logical_replication_slot(
        'synapsedb_prepares', 'test_decoding', temporary => true, twophase => true)";
    const NEW_PREPARES: &str =
        "select count(*) from pg_logical_slot_get_changes('synapsedb_prepares', null, null)
        where data like 'PREPARE TRANSACTION %'";
    let cluster = exclusive_tolerant().await;
    let counter = Counter::create(&cluster, "stale_vote").await;
    let voter = cluster.node(2);
    let decoder = voter.agent_server().session().await;
    decoder.rows(CREATE_SLOT).await.unwrap();
    commit_with_retries(&client(&cluster, 1, "all").await, &counter.increment).await;
    counter.assert_value(&cluster, 1).await;
    assert_ne!(
        decoder.rows(NEW_PREPARES).await.unwrap(),
        ["0"],
        "the slot must show an accepted vote"
    );

    // The row lock keeps node 1 from applying the voter's update. In this scope, the abort needs both refusals.
    let stale = client(&cluster, 1, "majority").await;
    stale.begin(&counter.increment).await.unwrap();
    voter.sql(&counter.increment).await;
    counter.wait_for(cluster.node(3), 2).await;
    let outcome = stale.commit().await;
    assert_eq!(outcome.sqlstate(), Some("40001"), "{outcome:?}");
    assert!(format!("{outcome:?}").contains("was changed concurrently"), "{outcome:?}");
    assert_eq!(decoder.rows(NEW_PREPARES).await.unwrap(), ["0"], "a refused vote was prepared");
    drop(decoder);

    crash(voter);
    voter.start();
    counter.assert_value(&cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn voter_that_crashes_after_prepare_follows_the_decision() {
    let cluster = exclusive().await;
    let counter = Counter::create(&cluster, "crashed_voter").await;
    let voter = cluster.node(2);

    // The vote of node 3 times out, so the decision is to abort.
    let (commit, lock) = prepare_on_node_2(&cluster, counter.table, &counter.increment).await;
    crash(voter);
    let outcome = commit.await.unwrap();
    assert_eq!(outcome.sqlstate(), Some("40001"), "{outcome:?}");
    lock.release().await;
    voter.start();
    counter.assert_value(&cluster, 0).await;

    // The decision is to commit, unless node 2 crashed before it sent its vote.
    let (commit, lock) = prepare_on_node_2(&cluster, counter.table, &counter.increment).await;
    crash(voter);
    lock.release().await;
    let outcome = commit.await.unwrap();
    voter.start();
    let has_committed = match &outcome {
        Outcome::Acknowledged => true,
        // If node 2 was the Raft leader, the election can outlast the timeout. All nodes must still agree.
        Outcome::Unknown(reason) if reason.contains("08007") => {
            cluster.wait_ready().await;
            let abandoned = transactions::quiesce(&cluster).await.unwrap();
            assert!(abandoned.is_none(), "{abandoned:?}");
            cluster.node(1).value("select value from crashed_voter").await == "1"
        }
        _ => {
            assert_eq!(outcome.sqlstate(), Some("40001"), "{outcome:?}");
            false
        }
    };
    counter.assert_value(&cluster, usize::from(has_committed)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_that_resumes_after_the_voters_have_aborted_cannot_commit() {
    let cluster = exclusive().await;
    let counter = Counter::create(&cluster, "late_coordinator").await;
    let (commit, lock) = prepare_on_node_2(&cluster, counter.table, &counter.increment).await;
    cluster.node(1).pause_agent();
    // The last vote is yes, but the coordinator receives it only after the abort.
    lock.release().await;
    for voter in [2, 3] {
        wait_for(cluster.node(voter), PREPARED, &[]).await;
    }
    commit_with_retries(&client(&cluster, 2, "majority").await, &counter.increment).await;
    cluster.node(1).resume();
    assert_ne!(commit.await.unwrap(), Outcome::Acknowledged);
    counter.assert_value(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_rolled_back_if_its_origin_crashes_before_the_decision() {
    let cluster = exclusive().await;
    let counter = Counter::create(&cluster, "undecided").await;
    let (commit, lock) = prepare_on_node_2(&cluster, counter.table, &counter.increment).await;
    crash(cluster.node(1));
    lock.release().await;
    assert_ne!(commit.await.unwrap(), Outcome::Acknowledged);
    // The voters release the row without the origin.
    commit_with_retries(&client(&cluster, 2, "majority").await, &counter.increment).await;
    cluster.node(1).start();
    counter.assert_value(&cluster, 1).await;
}
