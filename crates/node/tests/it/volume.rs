//! Wide tables and a long history neither stall replication nor exhaust the agents' memory.

use std::time::Duration;

use synapsedb_dev::{Cluster, Node, eventually};

use crate::failover::says;
use crate::{NOTICED, agent, binary, cluster};

async fn counter(node: &Node, name: &str) -> f64 {
    node.metric(&format!("synapsedb_replication_{name}"), "").await
}

async fn apply_sessions(cluster: &Cluster) -> Vec<String> {
    let sessions = "select pid from pg_stat_activity where application_name = 'synapsedb apply 1'";
    agent(cluster.node(2)).rows(sessions).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_apply_worker_restarts_only_after_errors_and_reports_them() {
    let cluster = cluster(2).await;
    wide_transactions_and_unique_indexes_stay_on_a_fast_path(&cluster).await;
    an_apply_error_that_repeats_is_reported(&cluster).await;
}

async fn wide_transactions_and_unique_indexes_stay_on_a_fast_path(cluster: &Cluster) {
    let columns: String = (1..35).map(|column| format!(", c{column} int")).collect();
    for table in ["sale", "invoice", "parcel"] {
        cluster.node(1).sql(&format!("create table {table} (id int primary key{columns})")).await;
    }
    cluster.node(1).sql("create unique index on sale (c1)").await;
    cluster.all_show("select count(*) from pg_indexes where tablename = 'sale'", &["2"]).await;
    let (sessions, peer) = (apply_sessions(cluster).await, cluster.node(2));
    let slow = counter(peer, "slow_transactions_total").await;
    let sales = "do $$ begin for i in 1..200 loop
        insert into sale values (i, i); insert into invoice values (i); insert into parcel values (i); commit;
    end loop; end $$";
    cluster.node(1).sql(sales).await;
    // Each row takes the unique value that the row before it has just released.
    cluster.node(1).sql("update sale set c1 = c1 - 1").await;
    cluster.all_show("select count(*), min(c1) from sale", &["200|0"]).await;
    assert_eq!(apply_sessions(cluster).await, sessions, "the apply worker has restarted");
    assert_eq!(counter(peer, "slow_transactions_total").await, slow);
}

async fn an_apply_error_that_repeats_is_reported(cluster: &Cluster) {
    cluster.node(1).sql("create table t (id int primary key)").await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    let peer = cluster.node(2);
    // The session ends whenever it applies a row, which does not indicate a problem with the row.
    let crash = "create table public.switch (is_on bool primary key); insert into public.switch values (true);
        create function public.crash() returns trigger language plpgsql security definer as $$ begin
            if (select is_on from public.switch) then
                perform pg_terminate_backend(pg_backend_pid()); perform pg_sleep(5);
            end if;
            return new;
        end $$;
        create trigger crash before insert on public.t for each row execute function public.crash();
        alter table public.t enable replica trigger crash";
    agent(cluster.node(1)).sql(crash).await;
    cluster.node(1).sql("insert into t values (1)").await;
    says(cluster, &["status"], "rows of node 1 do not arrive (blocked)").await;
    assert!(counter(peer, "apply_failures_total").await >= 3.0);
    let log = peer.log();
    let is_warning = |line: &str| line.contains("WARN") && line.contains("could not apply");
    assert!(log.lines().any(is_warning), "{log}");
    agent(peer).sql("update public.switch set is_on = false").await;
    cluster.all_show("select count(*) from t", &["1"]).await;
    says(cluster, &["status"], "HEALTHY").await;
}

/// Whether the agent has a temporary file open.
fn has_temporary_file(node: &Node) -> bool {
    let files = std::fs::read_dir(format!("/proc/{}/fd", node.agent_pid().unwrap())).unwrap();
    let mut targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    targets.any(|target| target.to_string_lossy().ends_with(".tmp (deleted)"))
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicts_are_resolved_from_the_history_on_disk() {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("replication.history_memory_bytes", 16 << 10);
    }
    cluster.start().await;
    let table = "create table t (id int primary key, token text unique, v text);
        create table counters (id int primary key, hits int); insert into counters values (1, 0);
        select synapsedb.set_policy('counters', 'last_write_wins, delta(hits)');
        insert into t select i, 'old ' || i from generate_series(1, 3) i";
    cluster.node(1).sql(table).await;
    cluster.all_show("select count(*) from t", &["3"]).await;
    let away = cluster.node(3);
    away.kill_agent();
    away.sql("update t set v = 'lost' where id in (1, 2); insert into t values (4, 'contested')")
        .await;
    away.sql("update counters set hits = hits + 10000").await;
    // Only the history knows of the delete, and that a later row has held the unique value.
    for sql in [
        "delete from t where id = 1",
        "update t set v = 'won' where id = 2",
        "insert into t values (5, 'contested')",
        "update t set token = 'released' where id = 5",
        "do $$ begin for i in 100..3000 loop
            insert into t values (i, i::text); delete from t where id = i;
            update counters set hits = hits + 1 where i % 20 = 0; commit;
        end loop; end $$",
        "update t set v = 'last' where id = 3",
    ] {
        cluster.node(1).sql(sql).await;
    }
    eventually("node 2 has everything", NOTICED, async || {
        cluster.node(2).shows("select v from t where id = 3", &["last"]).await
    })
    .await;
    assert!(has_temporary_file(cluster.node(1)) && has_temporary_file(cluster.node(2)));
    // Node 2 rebuilds its history from the spools.
    cluster.node(2).kill_agent();
    cluster.node(2).start();
    away.start();
    let expected = ["2|old 2|won", "3|old 3|last", "5|released|"];
    cluster.all_show("select * from t order by id", &expected).await;
    cluster.all_show("select hits from counters", &["10146"]).await;
    cluster.assert_equal_rows().await;
    eventually("the history is pruned", NOTICED, async || {
        match counter(cluster.node(1), "remembered_writes").await {
            entries if entries < 500.0 => Ok(()),
            entries => Err(format!("{entries} entries")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_beyond_the_size_limit_is_reported_and_not_lost() {
    let cluster = binary().lay_out(2);
    let limit = |bytes: i64| {
        for node in cluster.nodes() {
            node.configure("replication.spool.frame_bytes_max", bytes);
        }
    };
    limit(4 << 20);
    cluster.start().await;
    cluster.node(1).sql("create table t (id int primary key, v text)").await;
    cluster.node(1).sql("insert into t values (1, repeat('x', 5000000)), (2, 'after')").await;
    says(&cluster, &["status"], "replication.spool.frame_bytes_max is raised").await;
    cluster.stop();
    limit(8 << 20);
    cluster.start().await;
    cluster.all_show("select length(v) from t order by id", &["5000000", "5"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_spool_limit_retains_what_a_running_member_has_not_applied() {
    const LIMIT_BYTES: u64 = 256 << 10;
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("replication.spool.bytes_max", LIMIT_BYTES.cast_signed());
        node.configure("replication.spool.segment_bytes", 64 << 10);
    }
    cluster.start().await;
    cluster.node(1).sql("create table t (id serial primary key, v text)").await;
    let count = "select count(*) from t";
    cluster.all_show(count, &["0"]).await;
    let blocker = cluster.node(3).session().await;
    blocker.rows("begin; lock table t in share mode").await.unwrap();
    for rows in ["10000", "20000", "30000"] {
        cluster
            .node(1)
            .sql("insert into t (v) select md5(g::text) from generate_series(1, 10000) g")
            .await;
        eventually("node 2 has the rows", NOTICED, async || {
            cluster.node(2).shows(count, &[rows]).await
        })
        .await;
    }
    // The spools are trimmed whenever a node reports its progress.
    tokio::time::sleep(Duration::from_secs(2)).await;
    drop(blocker);
    cluster.node(1).sql("insert into t (v) values ('later')").await;
    cluster.all_show(count, &["30001"]).await;
    for node in cluster.nodes() {
        assert!(!node.log().contains("exceeded its size limit"), "node {}", node.number());
    }
}
