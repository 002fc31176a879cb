//! The origin fails after the decision to commit, so that a voter publishes the transaction as its substitute.

use rustix::process::Signal;
use synapsedb_dev::client::Server;
use synapsedb_dev::node::Frozen;
use synapsedb_dev::transactions::{self, Client, Outcome, PREPARED};
use synapsedb_dev::{Cluster, eventually, process};
use tokio::task::JoinHandle;

use super::fixture::{
    ATTEMPTS, Counter, HeldCommit, RowLock, assert_result, client, commit_with_retries,
    configure_default, crash, exclusive, wait_for,
};
use crate::{NOTICED, binary, failover};

/// The suffixes of the tables in `policies.sql`.
const POLICIES: [&str; 8] =
    ["last", "first", "origin_1", "origin_2", "merge", "delta", "function", "keyless"];

/// Commits `sql` on node 1, whose server is frozen between PREPARE and the decision. Only node 2 votes, so it becomes
/// the substitute. Returns when node 2 has committed. `sql` must set `value` to 1 in a row of `table`.
async fn commit_by_substitute(
    cluster: &Cluster,
    table: &str,
    sql: &str,
) -> (Frozen, JoinHandle<Outcome>) {
    let endpoint = transactions::endpoint(cluster, 2);
    let connect = async || {
        let client = Client::connect(&endpoint, Some(1), "majority").await.unwrap();
        // Node 1 may lag behind the node of this router.
        client.session().batch_execute("set synapsedb.consistency = eventual").await.unwrap();
        client
    };
    let has_committed = format!("select exists (select from {table} where value = 1)");
    for _ in 0..ATTEMPTS {
        let HeldCommit { mut commit, locks: [second, third] } =
            HeldCommit::start(cluster, connect, table, sql).await;
        let frozen = cluster.node(1).freeze_postgres().await;
        second.release().await;
        let mut published = std::pin::pin!(wait_for(cluster.node(2), &has_committed, &["t"]));
        tokio::select! {
            () = &mut published => {}
            outcome = &mut commit => {
                let outcome = outcome.unwrap();
                if outcome.sqlstate() == Some("40001") {
                    // The vote has timed out. If the transaction commits nevertheless, the final values are wrong.
                    continue;
                }
                published.await;
                commit = tokio::spawn(async move { outcome });
            }
        }
        third.release().await;
        return (frozen, commit);
    }
    panic!("the transaction was rolled back {ATTEMPTS} times");
}

async fn assert_not_rejected(commit: JoinHandle<Outcome>) {
    let outcome = commit.await.unwrap();
    assert_eq!(outcome.sqlstate(), None, "the transaction has committed: {outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn later_update_survives_the_return_of_an_origin_that_crashed_after_the_decision() {
    let cluster = exclusive().await;
    let counter = Counter::create(&cluster, "lost_origin").await;
    let (frozen, commit) = commit_by_substitute(&cluster, counter.table, &counter.increment).await;
    cluster.node(1).kill_agent();
    frozen.kill();
    commit_with_retries(&client(&cluster, 2, "majority").await, &counter.increment).await;
    counter.wait_for(cluster.node(3), 2).await;
    assert_not_rejected(commit).await;

    cluster.node(1).start();
    counter.assert_value(&cluster, 2).await;
    let commit_times = "select pg_xact_commit_timestamp(xmin) from lost_origin_log order by 1";
    cluster.all_show_as(2, commit_times).await;
}

/// Repeats a statement for every table of `policies.sql`, which it refers to as `$table`.
fn for_each_policy(sql: &str, separator: &str) -> String {
    POLICIES.map(|policy| sql.replace("$table", &format!("twice_{policy}"))).join(separator)
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_with_two_copies_is_applied_once_under_every_policy() {
    let cluster = exclusive().await;
    let [origin, substitute, other] = [1, 2, 3].map(|number| cluster.node(number));
    transactions::create(&cluster, include_str!("policies.sql")).await;
    let rows = for_each_policy("insert into $table values (1, 0), (2, 0)", ";");
    transactions::create(&cluster, &rows).await;
    let add = |amount: u32, condition: &str| {
        for_each_policy(
            &format!("update $table set value = value + {amount} where {condition}"),
            ";",
        )
    };
    let values = "select string_agg(value::text, ' ' order by id) from $table";
    let values = for_each_policy(values, " union all ");

    // The origin cannot apply the substitute's stream, so it has to publish its own copy.
    let gate = Counter::create(&cluster, "twice_gate").await;
    let closed_gate = RowLock::take(origin, gate.table).await;
    substitute.sql(&gate.increment).await;

    let sql =
        format!("{}; {}", add(1, "true"), for_each_policy("insert into $table values (3, 0)", ";"));
    let (frozen, commit) = commit_by_substitute(&cluster, "twice_last", &sql).await;
    // This write has seen only the substitute's copy.
    substitute.sql(&add(10, "id = 1")).await;
    wait_for(other, &values, &["11 1 0"; POLICIES.len()]).await;
    // Node 3 has to recognize the second copy after a restart.
    other.kill_agent();
    other.start();

    drop(frozen);
    wait_for(origin, &values, &["1 1 0"; POLICIES.len()]).await;
    // This write has seen only the origin's copy.
    origin.sql(&add(100, "id = 2")).await;
    closed_gate.release().await;
    assert_not_rejected(commit).await;
    assert_result(&cluster, &values, &["11 101 0"; POLICIES.len()]).await;

    // The agents rebuild their conflict histories from spools that contain both copies.
    for node in [origin, substitute] {
        node.kill_agent();
        node.start();
    }
    assert_result(&cluster, &values, &["11 101 0"; POLICIES.len()]).await;
    other.sql(&add(1000, "true")).await;
    transactions::barrier(&cluster).await.unwrap();
    commit_with_retries(&client(&cluster, 2, "all").await, &add(1, "true")).await;
    assert_result(&cluster, &values, &["1012 1102 1001"; POLICIES.len()]).await;
}

/// The cluster is private, because the shared one must have no conflicts in its log.
#[tokio::test(flavor = "multi_thread")]
async fn origin_wins_and_truncate_do_not_depend_on_the_copy_that_a_node_applied() {
    let cluster = binary().lay_out(3);
    configure_default(&cluster);
    cluster.start().await;
    failover::pause(&cluster).await;
    transactions::warm_up(&cluster, &transactions::endpoint(&cluster, 1)).await;
    let [origin, substitute, other] = [1, 2, 3].map(|number| cluster.node(number));
    transactions::create(&cluster, include_str!("copies.sql")).await;
    // Node 3 does not apply the substitute's stream, and node 1 publishes its own copy before it applies that stream.
    let gate = Counter::create(&cluster, "copies_gate").await;
    let closed_gates =
        [RowLock::take(origin, gate.table).await, RowLock::take(other, gate.table).await];
    substitute.sql(&gate.increment).await;

    let sql = "update copies_held set value = 1; insert into copies_log values (1);
        insert into copies_emptied values (1);
        insert into copies_origin_1 values (1, 'global'); insert into copies_origin_2 values (1, 'global')";
    // Node 3 neither votes nor applies the transaction until it has written the same keys.
    let unaware = other.session().await;
    let rival = "begin; insert into copies_origin_1 values (1, 'local');
        insert into copies_origin_2 values (1, 'local')";
    unaware.batch_execute(rival).await.unwrap();
    let (frozen, commit) = commit_by_substitute(&cluster, "copies_held", sql).await;
    // This has seen only the substitute's copy.
    substitute.sql("truncate copies_log").await;
    drop(frozen);
    wait_for(origin, "select value from copies_held", &["1"]).await;
    // These have seen only the origin's copy.
    origin.sql("truncate copies_emptied; insert into copies_log values (2)").await;
    unaware.batch_execute("commit").await.unwrap();
    for gate in closed_gates {
        gate.release().await;
    }
    assert_not_rejected(commit).await;

    assert!(transactions::quiesce(&cluster).await.unwrap().is_none());
    let values =
        "select (select writer from copies_origin_1), (select writer from copies_origin_2),
        (select string_agg(entry::text, ' ') from copies_log), (select count(*) from copies_emptied)";
    cluster.all_show(values, &["global|local|2|0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_transaction_is_present_before_the_first_write_of_the_next_primary() {
    let cluster = binary().lay_out(3);
    let port = |router: u16| cluster.ports().postgres(router + 3);
    for node in cluster.nodes() {
        node.configure("router.write_listen", format!("127.0.0.1:{}", port(node.number())));
        node.configure("router.write_wait_ms", 60_000);
        node.configure("replication.vote_timeout_ms", transactions::LONG_VOTE_TIMEOUT_MS);
    }
    cluster.start().await;
    failover::pause(&cluster).await;
    let counter = Counter::create(&cluster, "promoted").await;
    transactions::create(&cluster, "create table observed (id uuid primary key, value int)").await;
    failover::make_primary(&cluster, 1).await;
    let old = cluster.node(1);
    let walsender = "select active_pid from pg_replication_slots where not temporary";
    let walsender: u32 = old.value(walsender).await.parse().unwrap();

    let endpoint = Server::new("the write endpoint of node 2", port(2));
    transactions::warm_up(&cluster, &endpoint).await;
    let connect = async || Client::connect(&endpoint, None, "majority").await.unwrap();
    let HeldCommit { commit, locks } =
        HeldCommit::start(&cluster, connect, counter.table, &counter.increment).await;
    // The primary commits the transaction, but cannot publish its copy.
    process::pause(walsender);
    for lock in locks {
        lock.release().await;
    }
    let outcome = commit.await.unwrap();
    crash(old);
    process::send(walsender, Signal::KILL);
    assert_eq!(outcome, Outcome::Acknowledged);

    failover::resume(&cluster).await;
    // Reading the counter does not wait for the locks of a prepared transaction.
    let observe = "insert into observed select gen_random_uuid(), value from promoted";
    eventually("the next primary accepts writes", NOTICED, async || {
        endpoint.shows(observe, &[]).await
    })
    .await;
    old.start();
    cluster.wait_ready().await;
    cluster.all_show(PREPARED, &[]).await;
    counter.assert_value(&cluster, 1).await;
    assert_result(&cluster, "select distinct value from observed", &["1"]).await;
}
