//! Agents replicate very large transactions in bounded memory.

use synapsedb_dev::cluster::EQUAL_TIMEOUT;
use synapsedb_dev::shared::Exclusive;
use synapsedb_dev::{Cluster, Shared, eventually};

use crate::conflicts::concurrently;
use crate::{binary, cluster};

/// The limit on an agent's peak resident memory, which is the goal for a transaction of any size.
const AGENT_BYTES_MAX: u64 = 256 << 20;
/// Rows of the large transaction; the benchmark takes a million.
const ROWS: u32 = 200_000;
/// Rows of a transaction that takes long enough to be interrupted in transfer.
const ROWS_THAT_COME: u32 = 60_000;

static CLUSTER: Shared = Shared::new();

async fn exclusive() -> Exclusive {
    CLUSTER.exclusive(binary(), |_| {}).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_needs_little_memory_and_becomes_visible_atomically() {
    let cluster = cluster(3).await;
    cluster
        .node(1)
        .sql("create table large (id bigint primary key, text text, at timestamptz default now())")
        .await;
    cluster.all_show("select count(*) from large", &["0"]).await;
    let counts = cluster.node(3).server().clone();
    let watcher = tokio::spawn(async move {
        let session = counts.session().await;
        loop {
            let rows = session.rows("select count(*) from large").await.unwrap();
            if rows[0] != "0" {
                return rows[0].clone();
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    });
    let insert = format!(
        "insert into large select n, repeat(md5(n::text), 6) from generate_series(1, {ROWS}) n"
    );
    cluster.node(1).sql(&insert).await;
    let count = ROWS.to_string();
    let first = tokio::time::timeout(EQUAL_TIMEOUT * 2, watcher).await.unwrap().unwrap();
    assert_eq!(first, count, "the transaction was seen in part");
    eventually("every node has all rows", EQUAL_TIMEOUT, async || {
        for node in cluster.nodes() {
            node.shows("select count(*) from large", &[&count]).await?;
        }
        Ok(())
    })
    .await;
    cluster.node(2).sql("update large set text = 'short' where id % 2 = 0").await;
    cluster.node(3).sql("delete from large where id % 4 = 1").await;
    cluster.all_show_as(3, "select count(*) from large where id % 4 = 1").await;
    cluster.assert_equal_rows().await;
    a_load_that_empties_its_table_first(&cluster).await;
    for node in cluster.nodes() {
        let peak = node.agent_memory().peak_bytes;
        eprintln!("node {}: the agent's memory peaked at {} MiB", node.number(), peak >> 20);
        assert!(peak <= AGENT_BYTES_MAX, "node {}: {peak} bytes", node.number());
    }
}

/// A truncate followed by a load, as in `pgbench --initialize` and most full-table loads, into an empty and a non-empty
/// table. No row needs an individual check.
async fn a_load_that_empties_its_table_first(cluster: &Cluster) {
    let slowly = async |number| {
        cluster.node(number).metric("synapsedb_replication_slow_transactions_total", "").await
    };
    let before = [slowly(2).await, slowly(3).await];
    cluster.node(1).sql("create table reloaded (id bigint, text text)").await;
    for load in ["first", "second"] {
        let sql = format!(
            "begin; truncate reloaded;
             insert into reloaded select n, '{load}' from generate_series(1, 50000) n; commit"
        );
        cluster.node(1).sql(&sql).await;
        let loaded = format!("{load}|50000");
        cluster.all_show("select text, count(*) from reloaded group by text", &[&loaded]).await;
    }
    assert_eq!([slowly(2).await, slowly(3).await], before, "they went row by row");
}

/// The maximum number of attempts of a step that requires a transaction to be still in transfer.
const ATTEMPTS: u32 = 5;

/// Waits until node 2 has begun to write to the table, or already has the row with the last ID.
async fn begun(cluster: &Cluster, table: &str, last: u32) {
    let held = format!(
        "select count(*) > 0 or exists (select from {table} where id = {last})
         from pg_locks join pg_stat_activity using (pid)
         where relation = '{table}'::regclass and mode = 'RowExclusiveLock'
         and application_name like 'synapsedb apply%'"
    );
    eventually("node 2 begins to apply it", EQUAL_TIMEOUT, async || {
        cluster.node(2).shows(&held, &["t"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_is_applied_while_it_is_being_received() {
    // Without streaming, the transaction reaches the spool only as fast as the server decodes it.
    let cluster = binary().lay_out(3);
    cluster.node(1).configure("replication.streaming_threshold_bytes", 0);
    cluster.start().await;
    cluster.node(1).sql("create table comes (id bigint primary key, text text)").await;
    cluster.node(1).sql("insert into comes values (0, 'before')").await;
    cluster.all_show("select count(*) from comes", &["1"]).await;
    let early = async |number| {
        cluster.node(number).metric("synapsedb_replication_early_transactions_total", "").await
    };
    let mut rows = 1;
    let insert = async |from: u32| {
        let last = from + ROWS_THAT_COME - 1;
        let sql = format!(
            "insert into comes select n, md5(n::text) from generate_series({from}, {last}) n"
        );
        cluster.node(1).sql(&sql).await;
        last + 1
    };
    let count = "select count(*) from comes";
    // After a stall of replication.apply_open_pause_ms, a transaction is rightly applied only once it is complete.
    let mut was_early = [false; 2];
    for _ in 0..ATTEMPTS {
        let before = [early(2).await, early(3).await];
        rows = insert(rows).await;
        cluster.all_show(count, &[&rows.to_string()]).await;
        was_early[0] |= early(2).await == before[0] + 1.0;
        was_early[1] |= early(3).await == before[1] + 1.0;
        if was_early == [true; 2] {
            break;
        }
    }
    assert_eq!(was_early, [true; 2]);

    // No more data arrives, so its locks are released; it is applied once the rest has arrived.
    for attempt in 1.. {
        let before = rows;
        rows = insert(rows).await;
        begun(&cluster, "comes", rows - 1).await;
        cluster.node(1).pause_agent();
        let table = "select count(*) from pg_locks where relation = 'comes'::regclass";
        eventually("the locks are given back", EQUAL_TIMEOUT, async || {
            cluster.node(2).shows(table, &["0"]).await
        })
        .await;
        let there = cluster.node(2).value(count).await;
        cluster.node(1).resume();
        cluster.all_show(count, &[&rows.to_string()]).await;
        if there == before.to_string() {
            break;
        }
        assert_eq!(there, rows.to_string(), "a part of the transaction was visible");
        assert!(attempt < ATTEMPTS, "every transaction arrived before the agent was paused");
    }

    // A transfer that is aborted at the origin is repeated.
    rows = insert(rows).await;
    begun(&cluster, "comes", rows - 1).await;
    cluster.node(1).kill_agent();
    cluster.node(1).start();
    cluster.wait_ready().await;
    cluster.all_show(count, &[&rows.to_string()]).await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicts_are_detected_in_a_transaction_that_is_still_being_received() {
    let cluster = exclusive().await;
    cluster.node(1).sql("create table comes_across (id int primary key, text text)").await;
    cluster.node(1).sql("insert into comes_across values (1, 'old'), (2, 'old')").await;
    cluster.all_show("select count(*) from comes_across", &["2"]).await;
    // The rows conflict directly, or only the history of a deleted row reveals the conflict.
    let insert = "insert into comes_across select n, 'one' || repeat(md5(n::text), 20) from generate_series(2, 1500) n";
    let deleted = "delete from comes_across where id = 2";
    concurrently(
        &cluster,
        &[
            (1, deleted),
            (1, insert),
            (2, "insert into comes_across values (1000, 'two')"),
            (3, deleted),
        ],
    )
    .await;
    let expected = ["one|1497", "old|1", "two|1"];
    let kinds = "select left(text, 3), count(*) from comes_across group by 1 order by 2 desc, 1";
    cluster.all_show(kinds, &expected).await;
    cluster.all_show("select text from comes_across where id = 1000", &["two"]).await;
    cluster.all_show("select count(*) from comes_across where id = 2", &["0"]).await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_survives_a_kill_of_the_agent_that_applies_it() {
    let cluster = exclusive().await;
    cluster.node(1).sql("create table large_killed (id bigint primary key, text text)").await;
    cluster.all_show("select count(*) from large_killed", &["0"]).await;
    let insert =
        "insert into large_killed select n, md5(n::text) from generate_series(1, 100000) n";
    cluster.node(1).sql(insert).await;
    for _ in 0..3 {
        cluster.node(2).kill_agent();
        cluster.node(2).start();
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    cluster.node(1).kill_agent();
    cluster.node(1).start();
    cluster.wait_ready().await;
    cluster.all_show("select count(*) from large_killed", &["100000"]).await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_is_decoded_within_the_memory_limit_that_the_stream_sets() {
    let cluster = exclusive().await;
    let (node, server) = (cluster.node(1), cluster.node(1).agent_server());
    node.sql("create table large_decoded (id bigint primary key, text text)").await;
    cluster.all_show("select count(*) from large_decoded", &["0"]).await;
    // The transactions of earlier tests have been decoded, and may have spilled.
    server.sql("select pg_stat_reset_replication_slot(null)").await;
    // The stream's own setting overrides the server's.
    server.sql("alter system set logical_decoding_work_mem = '64kB'").await;
    server.sql("select pg_reload_conf()").await;
    let insert = "insert into large_decoded select n, md5(n::text) from generate_series(1, 5000) n";
    node.sql(insert).await;
    cluster.all_show("select count(*) from large_decoded", &["5000"]).await;
    server.sql("alter system reset logical_decoding_work_mem").await;
    server.sql("select pg_reload_conf()").await;
    let spilled = "select sum(spill_txns), sum(total_txns) > 0 from pg_stat_replication_slots";
    eventually("the server tells of its stream", EQUAL_TIMEOUT, async || {
        node.shows(spilled, &["0|t"]).await
    })
    .await;
}
