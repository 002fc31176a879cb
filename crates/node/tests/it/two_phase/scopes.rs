//! The requirements, restrictions and costs of each commit scope.

use synapsedb_dev::cluster::EQUAL_TIMEOUT;
use synapsedb_dev::transactions::{self, Outcome};

use super::fixture::{
    Counter, assert_result, client, commit_with_retries, crash, exclusive, exclusive_tolerant,
    private_tolerant,
};

#[tokio::test(flavor = "multi_thread")]
async fn scope_all_needs_every_node_and_scope_majority_needs_two() {
    let cluster = exclusive().await;
    let counter = Counter::create(&cluster, "needed").await;
    let (all, majority) = (client(&cluster, 1, "all").await, client(&cluster, 1, "majority").await);
    commit_with_retries(&all, &counter.increment).await;

    crash(cluster.node(3));
    commit_with_retries(&majority, &counter.increment).await;
    let outcome = all.run(&counter.increment).await;
    assert_eq!(outcome.sqlstate(), Some("40001"), "{outcome:?}");
    commit_with_retries(&majority, &counter.increment).await;

    crash(cluster.node(2));
    let outcome = majority.run(&counter.increment).await;
    assert!(outcome.sqlstate().is_some_and(|sqlstate| !sqlstate.is_empty()), "{outcome:?}");

    cluster.start().await;
    counter.assert_value(&cluster, 3).await;
    commit_with_retries(&all, &counter.increment).await;
    counter.assert_value(&cluster, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_commits_alone_and_is_rejected_together_with_row_changes() {
    let cluster = exclusive_tolerant().await;
    let counter = Counter::create(&cluster, "with_ddl").await;
    let client = client(&cluster, 2, "majority").await;
    let ddl = "create table mixed (id int primary key)";
    for sql in [
        format!("{ddl}; insert into mixed values (1)"),
        format!("{ddl}; {}", counter.increment),
        format!("{}; {ddl}", counter.increment),
    ] {
        let outcome = client.run(&sql).await;
        assert_eq!(outcome.sqlstate(), Some("0A000"), "{sql}: {outcome:?}");
    }
    counter.assert_value(&cluster, 0).await;
    assert_result(&cluster, "select to_regclass('mixed') is null", &["t"]).await;

    assert_eq!(client.run(ddl).await, Outcome::Acknowledged);
    client.session().batch_execute("alter table mixed add value int").await.unwrap();
    commit_with_retries(&client, "insert into mixed values (1, 2)").await;
    assert_result(&cluster, "select * from mixed", &["1|2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_global_transaction_creates_a_two_phase_slot_and_that_slot_is_temporary() {
    let cluster = private_tolerant().await;
    let counter = Counter::create(&cluster, "slots").await;
    for node in 1..=3 {
        let local = client(&cluster, node, "local").await;
        assert_eq!(local.run(&counter.increment).await, Outcome::Acknowledged);
        transactions::barrier(&cluster).await.unwrap();
    }
    let slots = "select temporary, two_phase from pg_replication_slots";
    assert_result(&cluster, slots, &["f|f"]).await;

    commit_with_retries(&client(&cluster, 1, "all").await, &counter.increment).await;
    assert_result(&cluster, &format!("{slots} where not temporary"), &["f|f"]).await;
    counter.assert_value(&cluster, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transaction_commits_in_bounded_memory() {
    const ROWS: u64 = 200_000;
    const ROW_BYTES: u64 = 384;
    let cluster = private_tolerant().await;
    transactions::create(&cluster, "create table large (id bigint primary key, value text)").await;
    let client = client(&cluster, 1, "all").await;
    commit_with_retries(&client, "insert into large values (0, '')").await;
    let baselines = [1, 2, 3].map(|number| {
        cluster.node(number).reset_memory_peak();
        cluster.node(number).agent_memory().peak_bytes
    });
    let insert = format!(
        "insert into large select n, repeat(md5(n::text), {ROW_BYTES} / 32) from generate_series(1, {ROWS}) n"
    );
    client.begin(&insert).await.unwrap();
    let commit = tokio::time::timeout(EQUAL_TIMEOUT, client.session().batch_execute("commit"));
    commit.await.unwrap().unwrap();
    let totals = format!("{ROWS}|{}", ROWS * ROW_BYTES);
    assert_result(&cluster, "select max(id), sum(length(value)) from large", &[&totals]).await;
    for (node, baseline) in cluster.nodes().iter().zip(baselines) {
        let growth = node.agent_memory().peak_bytes.saturating_sub(baseline);
        // An agent that kept the transaction in memory would grow by more than its size.
        assert!(growth < ROWS * ROW_BYTES, "node {} grew by {growth} bytes", node.number());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vote_waits_while_an_earlier_large_transaction_is_applied() {
    let cluster = exclusive().await;
    let counter = Counter::create(&cluster, "after_large").await;
    let (local, all) = (client(&cluster, 1, "local").await, client(&cluster, 1, "all").await);
    let setup = "create table slow (id int primary key, filler text);
        create function delay() returns trigger language plpgsql as 'begin perform pg_sleep(0.008); return new; end';
        create trigger delay before insert on slow for each row execute function delay();
        alter table slow enable replica trigger delay";
    commit_with_retries(&local, setup).await;
    // Applying it takes longer than the vote timeout.
    commit_with_retries(
        &local,
        "insert into slow select generate_series(1, 1000), repeat('x', 20000)",
    )
    .await;
    let outcome = all.run(&counter.increment).await;
    assert!(!format!("{outcome:?}").contains("has not applied"), "{outcome:?}");
    assert_result(&cluster, "select count(*) from slow", &["1000"]).await;
    commit_with_retries(&local, "drop table slow").await;
}
