//! Interleavings in which a later transaction runs before an earlier one has committed.

use synapsedb_dev::parallel_apply::is_forced;
use synapsedb_dev::{Cluster, eventually};

use super::fixture::{
    DEPOSIT, assert_exact_copies, catch_up, fallbacks, parallel, repeated, run, start, warm_up,
};
use super::gate::{Gate, Point};
use crate::NOTICED;

const TABLES: &str = "
    create table seat (id int primary key, n int default 0, label text unique, period int4range,
        exclude using gist (period with &&));
    insert into seat select generate_series(0, 2);
    create table document (id int generated always as identity primary key, body text)";

/// After this statement, a transaction's changes of `seat` wait for the preceding transaction that contains it.
const COUNT: &str = "update seat set n = n + 1 where id = 0";

#[tokio::test(flavor = "multi_thread")]
async fn transactions_commit_in_order_whichever_runs_first() {
    let cluster = start(|cluster| {
        cluster.node(1).configure("replication.parallel_apply_force", false);
        cluster.node(2).configure("replication.apply_group_max", 1);
        cluster.node(2).configure("replication.streaming_threshold_bytes", 64 << 10);
        cluster.node(3).configure("replication.parallel_apply_workers_max", 0);
    })
    .await;
    Gate::install(cluster.node(2)).await;
    cluster.node(1).sql(TABLES).await;
    finished_transactions_wait_for_their_predecessor(&cluster).await;
    a_failure_rolls_back_all_later_transactions(&cluster).await;
    unknown_dependencies_cause_a_fallback(&cluster).await;
    a_keyless_delete_waits_for_the_insert(&cluster).await;
    a_hot_row_causes_no_fallback(&cluster).await;
    a_streamed_group_is_not_published_again(&cluster).await;
    nothing_commits_without_the_origin(&cluster).await;

    cluster.node(3).sql(&repeated(100, "call deposit(3)")).await;
    assert_exact_copies(&cluster).await;
    assert!(parallel(cluster.node(1)).await == 0 || is_forced(), "node 1 had no backlog");
    assert_eq!(parallel(cluster.node(3)).await, 0, "parallel apply is disabled on node 3");
}

async fn finished_transactions_wait_for_their_predecessor(cluster: &Cluster) {
    let (origin, replica) = (cluster.node(1), cluster.node(2));
    let gate = Gate::hold_deposits(cluster, Point::BeforeCommit).await;
    let expected = origin.value("select true, length - 3 from prefix").await;
    assert_eq!(replica.value("table prefix").await, expected);
    let before = parallel(replica).await;
    drop(gate);
    catch_up(cluster).await;
    assert!(parallel(replica).await >= before + 3);
    let times = "select n, pg_xact_commit_timestamp(xmin) from journal order by n";
    assert_eq!(replica.rows(times).await, origin.rows(times).await);
}

async fn a_failure_rolls_back_all_later_transactions(cluster: &Cluster) {
    let gate = Gate::hold_deposits(cluster, Point::BeforeOrigin).await;
    let before = fallbacks(cluster.node(2)).await;
    gate.signal("pg_cancel_backend").await;
    drop(gate);
    assert_exact_copies(cluster).await;
    assert_eq!(fallbacks(cluster.node(2)).await, before + 1);
}

/// In each case, the last transaction runs before the one that precedes it.
async fn unknown_dependencies_cause_a_fallback(cluster: &Cluster) {
    // The last transaction locks a value that the earlier one needs briefly. The server cannot see this deadlock.
    let locks = |column: &str| {
        [
            format!(
                "insert into seat (id, {column}) values (3, '[1,5)'); delete from seat where id = 3"
            ),
            format!("update seat set {column} = '[1,5)' where id = 2"),
        ]
    };
    // The last transaction takes a value that the earlier transaction frees. That is not a conflict.
    let takes =
        ["update seat set label = null where id = 1", "update seat set label = 'a' where id = 2"];
    let cases = [locks("label"), locks("period"), takes.map(String::from)];
    let reset = format!(
        "{COUNT}; update seat set label = null, period = null where id = 2 and num_nonnulls(label, period) > 0;
         update seat set label = 'a' where id = 1 and label is null"
    );
    for [earlier, later] in cases {
        let earlier = format!("{COUNT}; {earlier}");
        let gate = Gate::hold(cluster, Point::BeforeOrigin, &[&reset, &earlier, &later]).await;
        let before = fallbacks(cluster.node(2)).await;
        drop(gate);
        assert_exact_copies(cluster).await;
        assert_eq!(fallbacks(cluster.node(2)).await, before + 1, "{later}");
    }
}

async fn a_keyless_delete_waits_for_the_insert(cluster: &Cluster) {
    let gate =
        Gate::hold(cluster, Point::BeforeOrigin, &["insert into journal values (0, 0)"]).await;
    cluster.node(1).sql("delete from journal where origin = 0").await;
    // Gives node 2 the time to run the delete too early.
    let count = "select count(*) from journal where origin = 0";
    eventually("node 3 has applied the delete", NOTICED, async || {
        cluster.node(3).shows(count, &["0"]).await
    })
    .await;
    drop(gate);
    catch_up(cluster).await;
    assert_eq!(cluster.node(2).value(count).await, "0");
}

async fn a_hot_row_causes_no_fallback(cluster: &Cluster) {
    let transaction = format!("{COUNT}; {DEPOSIT}");
    let gate = Gate::hold(cluster, Point::BeforeOrigin, &[transaction.as_str(); 3]).await;
    let before = fallbacks(cluster.node(2)).await;
    drop(gate);
    assert!(run(cluster, &repeated(100, &transaction)).await >= 90);
    assert_eq!(fallbacks(cluster.node(2)).await, before);
}

/// The server streams the rows to the publisher before the worker has acquired the replication origin.
async fn a_streamed_group_is_not_published_again(cluster: &Cluster) {
    let (replica, streamed) =
        (cluster.node(2), "synapsedb_replication_streamed_transactions_total");
    let insert = |rows: u32| {
        format!(
            "{DEPOSIT}; insert into document (body) select repeat('x', 500) from generate_series(1, {rows})"
        )
    };
    warm_up(cluster, &insert(1)).await;
    let before = replica.metric(streamed, "").await;
    warm_up(cluster, &insert(600)).await;
    replica.sql("call deposit(2)").await;
    cluster.all_show("select count(*) from journal where origin = 2", &["1"]).await;
    assert!(replica.metric(streamed, "").await > before);
    assert!(!replica.log().contains("decoding it again without streaming"));
    assert_exact_copies(cluster).await;
}

/// A commit without the origin would be published as a local transaction.
async fn nothing_commits_without_the_origin(cluster: &Cluster) {
    let replica = cluster.node(2);
    let gate = Gate::hold_deposits(cluster, Point::BeforeOrigin).await;
    let (prefix, before) = (replica.value("table prefix").await, fallbacks(replica).await);
    let holder = replica.agent_server().session().await;
    holder.rows("select pg_replication_origin_session_setup('synapsedb_1_1')").await.unwrap();
    drop(gate);
    eventually("the worker has failed", NOTICED, async || {
        if fallbacks(replica).await > before { Ok(()) } else { Err(replica.log_tail()) }
    })
    .await;
    assert_eq!(replica.value("table prefix").await, prefix);
    drop(holder);
    catch_up(cluster).await;
    let writers =
        "select distinct roname from journal j cross join pg_xact_commit_timestamp_origin(j.xmin)
                   left join pg_replication_origin using (roident) where origin = 1";
    assert_eq!(replica.rows(writers).await, ["synapsedb_1_1"]);
}
