//! The votes, syncs and sessions that a commit needs, and the failures that its shortcuts must survive.

use futures_util::future::join_all;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::Gid;
use synapsedb_dev::transactions::{self, Outcome, PREPARED};
use synapsedb_dev::{eventually, process};
use synapsedb_transactions::two_phase::CommitSession;

use super::fixture::{
    Counter, RowLock, assert_result, client, commit_with_retries, exclusive_tolerant, start_commit,
    wait_for,
};
use crate::NOTICED;

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_takes_one_vote_and_one_raft_sync_per_node() {
    let cluster = exclusive_tolerant().await;
    let counter = Counter::create(&cluster, "counted").await;
    let (client, mut commits) = (client(&cluster, 1, "majority").await, 0);
    let counts = async || {
        let syncs =
            cluster.nodes().iter().map(|node| node.metric("synapsedb_raft_syncs_total", ""));
        let votes = cluster.node(1).metric("synapsedb_transactions_vote_requests_total", "");
        join_all(syncs.chain([votes])).await
    };
    // Surveys, delayed votes and pruning add to the counts of some commits.
    eventually("a commit has the least cost", NOTICED, async || {
        let before = counts().await;
        commit_with_retries(&client, &counter.increment).await;
        commits += 1;
        let added: Vec<_> =
            counts().await.iter().zip(before).map(|(after, before)| after - before).collect();
        (added == [1.0; 4]).then_some(()).ok_or_else(|| format!("{added:?}"))
    })
    .await;

    // Whichever voter receives the request first, the other voter takes its place if it is blocked.
    for blocked in [2, 3] {
        counter.wait_for(cluster.node(blocked), commits).await;
        let lock = RowLock::take(cluster.node(blocked), counter.table).await;
        for _ in 0..3 {
            assert_eq!(client.run(&counter.increment).await, Outcome::Acknowledged);
            commits += 1;
        }
        lock.release().await;
    }
    counter.assert_value(&cluster, commits).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_table_causes_a_vote_only_if_the_transaction_has_written_it() {
    let cluster = exclusive_tolerant().await;
    let counter = Counter::create(&cluster, "named_table").await;
    let client = client(&cluster, 1, "majority").await;
    commit_with_retries(&client, &counter.increment).await;
    // A vote would fail, because PostgreSQL cannot prepare a transaction that has run NOTIFY.
    let undone = format!("savepoint s; {}; rollback to s; notify named_table", counter.increment);
    assert_eq!(client.run(&undone).await, Outcome::Acknowledged);
    counter.assert_value(&cluster, 1).await;

    // The server does not read its lock table, which would show no write.
    let session = cluster.node(1).agent_server().session().await;
    let begin =
        "begin; select pg_current_xact_id(); set local synapsedb.written_table = named_table";
    session.rows(begin).await.unwrap();
    assert_eq!(session.rows("select synapsedb.prepare_global('::1')").await.unwrap(), ["t"]);
    session.rows("rollback").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_overtakes_a_stalled_commit_and_keeps_its_timestamp() {
    let cluster = exclusive_tolerant().await;
    let origin = cluster.node(1);
    transactions::create(&cluster, "create table overtaken (id int primary key)").await;
    // A node opens its first commit session on demand, and the warm-up may have run on another node.
    commit_with_retries(&client(&cluster, 1, "all").await, "select").await;
    let first = "select pid from pg_stat_activity where application_name = 'synapsedb commit'
        order by backend_start limit 1";
    let first: u32 = origin.agent_server().value(first).await.parse().unwrap();
    let clients = [client(&cluster, 1, "all").await, client(&cluster, 1, "majority").await];
    process::pause(first);
    let mut commits = Vec::new();
    for (id, client) in clients.into_iter().enumerate() {
        commits.push(start_commit(client, &format!("insert into overtaken values ({id})")).await);
    }
    wait_for(origin, "select count(*) from overtaken", &["1"]).await;
    process::send(first, rustix::process::Signal::CONT);
    for commit in commits {
        assert_eq!(commit.await.unwrap(), Outcome::Acknowledged);
    }
    let origins =
        "select count(distinct (pg_xact_commit_timestamp_origin(xmin)).roident) from overtaken";
    assert_eq!(origin.value(origins).await, "2");
    cluster
        .all_show_as(1, "select pg_xact_commit_timestamp(xmin) from overtaken order by id")
        .await;
    commit_with_retries(&client(&cluster, 2, "all").await, "update overtaken set id = id + 2")
        .await;
    assert_result(&cluster, "select id from overtaken order by id", &["2", "3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipelined_commit_is_skipped_if_its_timestamp_cannot_be_set() {
    let cluster = exclusive_tolerant().await;
    let node = cluster.node(1);
    // The agent ignores the GID of another node if a user has prepared it.
    let gid: Gid = "synapsedb1:7:2:00010000000000000001000000000002:bank".parse().unwrap();
    node.sql(&format!("begin; set local synchronous_commit = local; prepare transaction '{gid}'"))
        .await;
    let xid = format!("select transaction from pg_prepared_xacts where gid = '{gid}'");
    let config = synapsedb_pg::Config::from_url(&node.agent_server().url()).unwrap();
    let config = synapsedb_cluster::postgres::settings::pinned(&config);
    let (mut without_origin, before) =
        (CommitSession::connect(&config).await.unwrap(), node.value(&xid).await);
    let error =
        without_origin.commit(&gid, before.parse().unwrap(), Timestamp(7)).await.unwrap_err();
    assert_eq!((error.sqlstate(), node.value(&xid).await), (Some("55000"), before), "{error}");
    CommitSession::connect(&config).await.unwrap().roll_back(&gid).await.unwrap();
    wait_for(node, PREPARED, &[]).await;
}
