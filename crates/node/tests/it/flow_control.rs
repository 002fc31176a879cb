//! Writers at the endpoint cannot outrun all possible successors of the primary.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use synapsedb_dev::{Cluster, Node, eventually};

use crate::failover::{make_primary, patient_cluster, primary, says, tolerate_silence};
use crate::{NOTICED, binary};

const DELAY: &str = "synapsedb_replication_flow_control_delay_seconds";
const EXPECTED: &str = "synapsedb_failover_expected_seconds";
const INSERT: &str = "insert into slow default values";

/// A peer applies at most 20 rows per second, unless one of its sessions holds the advisory lock. The delay is in a
/// constraint, because a trigger would prevent the transactions from being applied in runs.
const SCHEMA: &str = "create function pause() returns bool language plpgsql as $$ begin
        perform pg_sleep(0.05) where current_setting('session_replication_role') = 'replica'
            and pg_try_advisory_xact_lock_shared(1); return true; end $$;
    create table slow (id serial primary key check (pause()))";

/// A peer needs a second per batch while one of its sessions holds the advisory lock.
const BATCH_SCHEMA: &str = "create table batch (id int primary key);
    create function pause() returns trigger language plpgsql as $$ begin
        perform pg_sleep(0.2) where not pg_try_advisory_xact_lock_shared(1); return new; end $$;
    create trigger pause before insert on batch for each row execute function pause();
    alter table batch enable replica trigger pause;
    create procedure fill() language plpgsql as $$ begin for i in 0..299 loop
        insert into batch select 5 * i + generate_series(1, 5); commit; end loop; end $$";

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_of_slow_peers_stays_short_or_is_reported() {
    let mut cluster = patient_cluster().await;
    slow_transactions_of_one_shape_are_delayed(&cluster).await;
    a_drained_node_that_keeps_up_is_not_a_successor(&cluster).await;
    cluster.write_endpoint().sql("create database shop").await;
    cluster.use_database("shop");
    a_procedure_raises_the_expected_failover_time(&cluster).await;
}

/// The peers apply each transaction five seconds late, however slowly the client writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_ahead_does_not_delay_writers() {
    if let Err(reason) = Node::can_have_own_clock() {
        return crate::skip(&reason);
    }
    let cluster = binary().lay_out(3);
    cluster.nodes().iter().for_each(tolerate_silence);
    cluster.node(1).own_clock(0);
    cluster.start().await;
    make_primary(&cluster, 1).await;
    let writer = cluster.write_endpoint().session().await;
    writer.rows("create table event (id serial primary key)").await.unwrap();
    cluster.node(1).set_clock(5_000);
    let write = async {
        loop {
            writer.rows("insert into event default values").await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = write => {}
        () = cluster.all_show("select count(*) >= 80 from event", &["t"]) => {}
    }
    let delay = longest_delay(&cluster).await;
    assert!(delay < 0.1, "commits are delayed by {delay} s");
}

async fn longest_delay(cluster: &Cluster) -> f64 {
    let delays = join_all(cluster.nodes().iter().map(|node| node.metric(DELAY, ""))).await;
    delays.into_iter().fold(0.0, f64::max)
}

async fn slow_transactions_of_one_shape_are_delayed(cluster: &Cluster) {
    let endpoint = cluster.write_endpoint();
    endpoint.sql(SCHEMA).await;
    cluster.all_show("select count(*) from slow", &["0"]).await;
    let written = AtomicU64::new(0);
    // Together, the writers would commit up to 80 rows per second.
    let write = async |number: u32| {
        let session = endpoint.session().await;
        let options = ["create temp table pin ()", "set synapsedb.report_token = on"];
        if let Some(option) = options.get(number as usize) {
            session.rows(option).await.unwrap();
        }
        loop {
            match number % 3 {
                0 => session.batch_execute(INSERT).await.unwrap(),
                1 => drop(session.query(INSERT, &[]).await.unwrap()),
                _ => session.batch_execute(&format!("begin; {INSERT}; commit")).await.unwrap(),
            }
            written.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let observe = async {
        eventually("writers are delayed", NOTICED, async || {
            (longest_delay(cluster).await > 0.0).then_some(()).ok_or("no delay".to_owned())
        })
        .await;
        eventually("a successor has less than 4 s of backlog", NOTICED, async || {
            let (written, mut counts) = (written.load(Ordering::Relaxed), Vec::<u64>::new());
            for node in cluster.nodes() {
                counts.push(node.value("select count(*) from slow").await.parse().unwrap());
            }
            counts.sort_unstable();
            let is_short = written >= 300 && counts[1] + 80 >= written;
            is_short.then_some(()).ok_or(format!("{counts:?} of {written} rows"))
        })
        .await;
    };
    tokio::select! {
        _ = join_all((0..8).map(write)) => {}
        () = observe => {}
    }
    eventually("the delay has ended", NOTICED, async || {
        let delay = longest_delay(cluster).await;
        (delay == 0.0).then_some(()).ok_or(format!("{delay} s"))
    })
    .await;
    cluster.assert_equal_rows().await;
    let largest_group = "select max(n) from (select count(*) n from slow group by xmin::text) g";
    let sizes = join_all(cluster.nodes().iter().map(|node| node.value(largest_group))).await;
    let largest = sizes.iter().map(|size| size.parse::<u64>().unwrap()).max().unwrap();
    assert!((2..=16).contains(&largest), "slow transactions must form short runs: {sizes:?}");
}

async fn a_drained_node_that_keeps_up_is_not_a_successor(cluster: &Cluster) {
    let drained: u16 = if primary(cluster.node(1)).await == 3 { 2 } else { 3 };
    cluster.command(&["node", "drain", &drained.to_string()]);
    let (writer, fast) =
        (cluster.write_endpoint().session().await, cluster.node(drained).session().await);
    fast.rows("select pg_advisory_lock(1)").await.unwrap();
    eventually("writers are delayed", NOTICED, async || {
        for _ in 0..4 {
            writer.rows("insert into slow select from generate_series(1, 4)").await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        (longest_delay(cluster).await > 0.0).then_some(()).ok_or("no delay".to_owned())
    })
    .await;
    cluster.command(&["node", "resume", &drained.to_string()]);
}

async fn a_procedure_raises_the_expected_failover_time(cluster: &Cluster) {
    let endpoint = cluster.write_endpoint();
    endpoint.sql(BATCH_SCHEMA).await;
    cluster.all_show("select count(*) from batch", &["0"]).await;
    let brakes = join_all(cluster.nodes().iter().map(|node| node.session())).await;
    for brake in &brakes {
        brake.rows("select pg_advisory_lock(1)").await.unwrap();
    }
    endpoint.sql("call fill()").await;
    // The rate predicts 300 s, which the age of the backlog cannot reach within this test.
    candidates_expect(cluster, 150.0..f64::MAX).await;
    says(cluster, &["status"], "for the backlog of database \"shop\"").await;
    let data = cluster.data().to_str().unwrap();
    let output = binary().run(&["status", "-o", "json", "--data", data]);
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    let failover = &status["failover"];
    let backlog_ms = failover["backlog_ms"]["shop"].as_u64().unwrap();
    assert!(backlog_ms > 0 && failover["expected_ms"].as_u64() > Some(backlog_ms), "{failover}");
    for brake in &brakes {
        brake.rows("select pg_advisory_unlock(1)").await.unwrap();
    }
    cluster.all_show("select count(*) from batch", &["1500"]).await;
    candidates_expect(cluster, 1.0..6.0).await;
}

/// Waits until exactly the two replicas report an expected failover time in this range.
async fn candidates_expect(cluster: &Cluster, seconds: Range<f64>) {
    eventually("the expected failover time", NOTICED, async || {
        let all = join_all(cluster.nodes().iter().map(|node| node.metric(EXPECTED, ""))).await;
        let matching = all.iter().filter(|expected| seconds.contains(*expected)).count();
        (matching == 2).then_some(()).ok_or(format!("{all:?} instead of {seconds:?}"))
    })
    .await;
}
