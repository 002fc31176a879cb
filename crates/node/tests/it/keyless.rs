//! Updates and deletes on tables without a primary key cost the peers a few scans, or use an index.

use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::conflicts::concurrently;
use crate::{NOTICED, unverified_cluster};

const SLOW: &str = "synapsedb_replication_slow_transactions_total";

async fn assert_replicated(cluster: &Cluster, table: &str) {
    let checksum = format!("select count(*), sum(hashtext(t::text)) from {table} t");
    cluster.all_show_as(1, &checksum).await;
}

/// Runs statements on node 1, and returns how many rows of the table node 2 has read to apply them.
async fn rows_read(cluster: &Cluster, table: &str, sql: &str) -> u64 {
    let statistic =
        |what: &str| format!("select {what} from pg_stat_user_tables where relname = '{table}'");
    let read = statistic("seq_tup_read + coalesce(idx_tup_fetch, 0)");
    let peer = cluster.node(2);
    let before: u64 = peer.value(&read).await.parse().unwrap();
    // The apply session reports all its counters together, so they are complete once the final insert is counted.
    let inserted = statistic("n_tup_ins");
    let expected: u64 = peer.value(&inserted).await.parse().unwrap();
    cluster.node(1).sql(sql).await;
    cluster.node(1).sql(&format!("insert into {table} default values")).await;
    eventually("node 2 reports its statistics", NOTICED, async || {
        peer.shows(&inserted, &[&(expected + 1).to_string()]).await
    })
    .await;
    peer.value(&read).await.parse::<u64>().unwrap() - before
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_applied_efficiently_and_exactly_on_every_path() {
    let cluster = unverified_cluster(2).await;
    changes_are_applied_as_sets_or_through_an_index(&cluster).await;
    sets_change_exactly_the_rows_that_single_statements_would(&cluster).await;
    the_slow_path_applies_sets_and_finds_the_change_that_fails(&cluster).await;
}

async fn changes_are_applied_as_sets_or_through_an_index(cluster: &Cluster) {
    const ROWS: u64 = 5000;
    let load = format!(
        "create table plain (n int, note text); create table indexed (n int, note text, gone date);
         create index on indexed (gone); create index on indexed (n);
         create table other (n int, note text);
         insert into plain select generate_series(1, {ROWS});
         insert into indexed select n from plain; insert into other select n from plain"
    );
    cluster.node(1).sql(&load).await;
    let inserted = "select sum(n_tup_ins) from pg_stat_user_tables where schemaname = 'public'";
    eventually("node 2 reports the load", NOTICED, async || {
        cluster.node(2).shows(inserted, &[&(3 * ROWS).to_string()]).await
    })
    .await;
    let slow = cluster.node(2).metric(SLOW, "").await;

    // Each update writes what the next one looks for, and changes of two tables alternate.
    let sets = "update plain set n = n + 1; delete from plain where n % 10 = 0;
        do $$ begin for i in 1..200 loop
            update plain set note = 'seen' where n = i; delete from other where n = i;
        end loop; end $$";
    let read = rows_read(cluster, "plain", sets).await;
    assert!(read <= 5 * ROWS, "{read} rows were read");

    let single = "do $$ begin for i in 1..100 loop
        update indexed set note = 'seen' where n = i; commit; delete from indexed where n = i; commit;
    end loop; end $$";
    let read = rows_read(cluster, "indexed", single).await;
    assert!(read <= 1000, "{read} rows were read");

    for table in ["plain", "indexed", "other"] {
        assert_replicated(cluster, table).await;
    }
    assert_eq!(cluster.node(2).metric(SLOW, "").await, slow);
}

async fn sets_change_exactly_the_rows_that_single_statements_would(cluster: &Cluster) {
    let node = cluster.node(1);
    node.sql(
        "create collation folded (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
         create type mood as enum ('sad', 'glad')",
    )
    .await;
    cluster.all_show("select to_regtype('mood') is not null", &["t"]).await;
    let columns =
        "n numeric, name text collate folded, doc json, long text, flag \"char\", list int[]";
    for (table, extra, index) in [
        ("bare", "", ""),
        ("with_index", "", "create index on with_index (n, name)"),
        ("with_code", ", mood mood default 'sad'", "create index on with_code (n)"),
    ] {
        node.sql(&format!(
            r#"create table {table} ({columns}{extra}); {index};
            alter table {table} alter long set storage external;
            insert into {table} select (array[1.0, 1.00, 2, 3, 4])[i % 5 + 1],
                (array['a', 'A', 'NULL', '"\', ''])[i % 7 + 1],
                '{{"a": 1}}', case when i % 3 = 0 then repeat('x', 5000) end, '\377', array[i % 2, null]
            from generate_series(1, 420) i"#
        ))
        .await;
        let slow = cluster.node(2).metric(SLOW, "").await;
        for change in [
            "update @ set n = n + 1",
            "delete from @ where ctid in (select ctid from @ where name = 'A' collate \"C\" limit 25)",
            "delete from @ where ctid = (select max(ctid) from @ where name = 'A' collate \"C\")",
            "update @ set n = null where n::text = '2.00'; update @ set doc = '[]' where n is null or n = 3",
            "insert into @ (n) select 9 from generate_series(1, 9); delete from @ where n = 9;
             insert into @ (n) values (9); update @ set list = '{}'; update @ set list = null where n > 3",
        ] {
            node.sql(&change.replace('@', table)).await;
            assert_replicated(cluster, table).await;
        }
        assert_eq!(cluster.node(2).metric(SLOW, "").await, slow, "{table}");
    }

    // With row 1 missing, the updates 1 → 2, 2 → 3, … must not be combined into 1 → 9.
    node.sql("create table chain (n int); insert into chain select generate_series(1, 8)").await;
    cluster.all_show("select count(*) from chain", &["8"]).await;
    let changes = [(1, "update chain set n = n + 1"), (2, "delete from chain where n = 1")];
    concurrently(cluster, &changes).await;
    eventually("node 2 applies the updates of the rows that it has", NOTICED, async || {
        cluster.node(2).shows("select min(n), max(n), count(*) from chain", &["3|9|7"]).await
    })
    .await;
}

async fn the_slow_path_applies_sets_and_finds_the_change_that_fails(cluster: &Cluster) {
    const ROWS: u64 = 5000;
    // Once node 1 has this table, it has seen all earlier writes of node 2, so none is concurrent with the load.
    cluster.node(2).sql("create table checked (n int)").await;
    cluster.all_show("table checked", &[]).await;
    cluster.node(1).sql(&format!("insert into checked select generate_series(1, {ROWS})")).await;
    let inserted = "select n_tup_ins from pg_stat_user_tables where relname = 'checked'";
    eventually("node 2 reports the load", NOTICED, async || {
        cluster.node(2).shows(inserted, &[&ROWS.to_string()]).await
    })
    .await;
    only_here(cluster.node(2), "alter table checked add check (n <> -1500) not valid").await;
    let changes = "update checked set n = -n where n <= 2000; delete from checked where n > 3000";
    let read = rows_read(cluster, "checked", changes).await;
    assert!(read <= 40 * ROWS, "{read} rows were read");
    let rows =
        "select count(*), count(*) filter (where n < 0), min(n) filter (where n > 0) from checked";
    assert_eq!(cluster.node(2).value(rows).await, "3001|1999|1500");
    let quarantined =
        "select table_name from synapsedb.quarantine where table_name is distinct from 'chain'";
    assert_eq!(cluster.node(2).rows(quarantined).await, ["checked"]);
}
