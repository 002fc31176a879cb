//! Sessions, agents and servers fail during parallel apply.

use std::cell::Cell;
use std::collections::BTreeSet;

use synapsedb_dev::{Cluster, Node, eventually};

use super::fixture::{DEPOSIT, assert_exact_copies, catch_up, parallel, repeated, run, start};
use super::gate::{Gate, Point};
use crate::NOTICED;

#[tokio::test(flavor = "multi_thread")]
async fn each_transaction_is_applied_once_and_becomes_visible_in_commit_order_despite_faults() {
    let cluster =
        start(|cluster| cluster.node(2).configure("replication.apply_group_max", 1)).await;
    Gate::install(cluster.node(2)).await;
    a_fallback_does_not_hide_a_catalog_change(&cluster).await;
    interrupt_commits(&cluster).await;

    // Unlike node 2, node 3 forms groups.
    let (replica, is_done) = (cluster.node(3), Cell::new(false));
    let write = async |number: u16| {
        let session = cluster.node(number).session().await;
        let deposits = repeated(20, &format!("call deposit({number})"));
        while !is_done.get() {
            session.rows(&deposits).await.unwrap();
            session.rows("select pg_sleep(0.15)").await.unwrap();
        }
    };
    let faults = async {
        inject_faults(replica).await;
        is_done.set(true);
    };
    tokio::join!(write(1), write(2), faults, read_prefixes(replica, &is_done));
    assert_exact_copies(&cluster).await;
}

/// The group fails while the apply worker waits for it in order to invalidate its plans.
async fn a_fallback_does_not_hide_a_catalog_change(cluster: &Cluster) {
    let schema = "create table counter (id int primary key, n int); alter table counter replica identity full;
                  insert into counter values (1, 0)";
    run(cluster, schema).await;
    let count = "update counter set n = n + 1";
    let gate = Gate::hold(cluster, Point::BeforeOrigin, &[count]).await;
    cluster.node(2).sql("select synapsedb.set_policy('counter', 'merge_columns')").await;
    cluster
        .all_show(
            "select count(*) from synapsedb.policies() where policy = 'merge_columns'",
            &["1"],
        )
        .await;
    cluster.node(1).sql(DEPOSIT).await;
    // Gives node 2 the time to receive the deposit.
    cluster.node(1).sql("select pg_sleep(0.3)").await;
    gate.signal("pg_cancel_backend").await;
    drop(gate);
    catch_up(cluster).await;
    assert_eq!(run(cluster, &repeated(3, count)).await, 0, "the policy was ignored");
}

/// From PostgreSQL 16 on, an abort at this point advances the origin's progress.
async fn interrupt_commits(cluster: &Cluster) {
    let replica = cluster.node(2);
    for function in ["pg_cancel_backend", "pg_terminate_backend"] {
        Gate::hold_deposits(cluster, Point::BeforeCommit).await.signal(function).await;
        assert_exact_copies(cluster).await;
    }
    let advances =
        replica.value("select current_setting('server_version_num')::int >= 160000").await;
    let rewinds = replica.log().matches("a transaction that was never committed").count();
    assert_eq!(rewinds, if advances == "t" { 2 } else { 0 });

    // The server runs the pipelined commit, of which no agent is notified.
    let gate = Gate::hold_deposits(cluster, Point::BeforeCommit).await;
    replica.kill_agent();
    drop(gate);
    replica.start();
    assert_exact_copies(cluster).await;

    let gate = Gate::hold_deposits(cluster, Point::BeforeCommit).await;
    replica.kill_postgres();
    drop(gate);
    assert_exact_copies(cluster).await;
    cluster.wait_ready().await;
}

async fn inject_faults(replica: &Node) {
    for (function, name) in
        [("cancel", "_ parallel"), ("terminate", "_ parallel"), ("terminate", "_")]
    {
        await_parallel_apply(replica).await;
        // The backlog keeps the workers busy.
        replica.pause_agent();
        replica.sql("select pg_sleep(0.5)").await;
        replica.resume();
        let signal = format!(
            "perform pg_sleep(0.01), pg_stat_clear_snapshot();
             perform pg_{function}_backend(pid) from pg_stat_activity
             where application_name like 'synapsedb apply {name}' and random() < 0.2"
        );
        replica.agent_server().sql(&repeated(30, &signal)).await;
    }
    await_parallel_apply(replica).await;
    replica.kill_postgres();
    await_parallel_apply(replica).await;
    replica.kill_agent();
    replica.start();
    eventually("the agent is ready", NOTICED, async || replica.ready().await).await;
    await_parallel_apply(replica).await;
}

async fn await_parallel_apply(replica: &Node) {
    let before = parallel(replica).await;
    eventually("transactions are applied in parallel", NOTICED, async || {
        if parallel(replica).await > before + 100 { Ok(()) } else { Err(replica.log_tail()) }
    })
    .await;
}

async fn read_prefixes(replica: &Node, is_done: &Cell<bool>) {
    let mut snapshots = BTreeSet::new();
    while !is_done.get() {
        eventually("the server runs", NOTICED, async || replica.shows("select 1", &["1"]).await)
            .await;
        let Ok(session) = replica.server().try_session().await else { continue };
        while !is_done.get()
            && let Ok(rows) = session.rows("select p.* from prefix p, pg_sleep(0.005)").await
        {
            assert!(rows[0].starts_with("t|"), "a reader saw {rows:?}");
            snapshots.extend(rows);
        }
    }
    println!("{} different snapshots", snapshots.len());
    assert!(snapshots.len() >= 6, "{snapshots:?}");
}
