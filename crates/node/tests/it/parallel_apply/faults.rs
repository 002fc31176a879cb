//! Sessions, agents and servers fail during parallel apply.

use std::cell::Cell;
use std::collections::BTreeSet;

use synapsedb_dev::{Cluster, Node, eventually};

use super::fixture::{assert_exact_copies, parallel, repeated, start};
use super::gate::{Gate, Point};
use crate::NOTICED;

#[tokio::test(flavor = "multi_thread")]
async fn each_transaction_is_applied_once_and_readers_see_prefixes() {
    let cluster =
        start(|cluster| cluster.node(2).configure("replication.apply_group_max", 1)).await;
    Gate::install(cluster.node(2)).await;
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
