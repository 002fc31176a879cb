//! Transactions that are applied as a group: every row is attributed to its writer, and their locks block no session.

use std::time::Duration;

use synapsedb_dev::{Cluster, Node, Shared, eventually};
use tokio::sync::{Mutex, MutexGuard};

use crate::{NOTICED, binary};

static CLUSTER: Shared = Shared::new();
/// Serializes the tests, because each test briefly stops agents.
static TURN: Mutex<()> = Mutex::const_new(());

/// The maximum number of attempts to get transactions into one group, which depends on timing.
const TRIES: i32 = 8;

async fn cluster() -> (impl std::ops::Deref<Target = Cluster>, MutexGuard<'static, ()>) {
    let turn = TURN.lock().await;
    (CLUSTER.cluster(binary()).await, turn)
}

/// Repeats a statement with `i` from `from` to `to`, each time as a transaction of its own.
async fn repeat(node: &Node, from: i32, to: i32, statement: &str) {
    let body = format!("for i in {from}..{to} loop {statement}; commit; end loop");
    node.sql(&format!("do $$ begin {body}; end $$")).await;
    // A subsequent write on another node has a later commit time.
    tokio::time::sleep(Duration::from_millis(5)).await;
}

/// Creates a table on all nodes, and writes enough rows that node 2 applies node 1's inserts and updates by procedures.
async fn table(cluster: &Cluster, table: &str) {
    let origin = cluster.node(1);
    origin.sql(&format!("create table {table} (id int primary key, v text)")).await;
    repeat(origin, -60, -1, &format!("insert into {table} values (i, 'warm')")).await;
    repeat(origin, -60, -1, &format!("update {table} set v = 'warmer' where id = i")).await;
    cluster.all_show(&format!("select count(*) from {table} where v = 'warmer'"), &["60"]).await;
}

/// Whether two rows were written by one transaction of the node.
async fn are_together(node: &Node, table: &str, ids: [i32; 2]) -> bool {
    let [one, other] = ids;
    let sql =
        format!("select count(distinct xmin::text) from {table} where id in ({one}, {other})");
    node.value(&sql).await == "1"
}

async fn shows(node: &Node, sql: &str, expected: &str) {
    eventually(sql, NOTICED, async || node.shows(sql, &[expected]).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_grouped_with_later_transactions_loses_to_an_intervening_write() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "in_between").await;
    let [origin, receiver, other] = [1, 2, 3].map(|number| cluster.node(number));
    let mut met = false;
    for first in (0..TRIES).map(|attempt| 100 * attempt + 1) {
        origin.pause_idle_agent().await;
        other.pause_idle_agent().await;
        let insert = "insert into in_between values (i, 'early')";
        repeat(origin, first, first + 9, insert).await;
        // No other node has seen this write; by its commit time, it falls between the rows of node 1.
        other.sql(&format!("insert into in_between values ({}, 'between')", first + 5)).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
        repeat(origin, first + 10, first + 19, insert).await;
        origin.resume();
        shows(receiver, &format!("select v from in_between where id = {}", first + 19), "early")
            .await;
        met |= are_together(receiver, "in_between", [first + 5, first + 15]).await;
        other.resume();
        let after = format!("select v from in_between where id = {}", first + 5);
        cluster.all_show(&after, &["between"]).await;
        if met {
            break;
        }
    }
    assert!(met, "never was a row before applied together with a row behind");
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_removes_only_the_rows_of_a_group_that_it_had_seen() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "emptied_between").await;
    let [origin, receiver, other] = [1, 2, 3].map(|number| cluster.node(number));
    let mut met = false;
    for first in (0..TRIES).map(|attempt| 100 * attempt + 1) {
        receiver.pause_agent();
        let insert = "insert into emptied_between values (i, 'x')";
        repeat(origin, first, first + 9, insert).await;
        shows(other, &format!("select v from emptied_between where id = {}", first + 9), "x").await;
        other.pause_idle_agent().await;
        repeat(origin, first + 10, first + 19, insert).await;
        other.sql("truncate emptied_between").await;
        receiver.resume();
        shows(receiver, &format!("select v from emptied_between where id = {}", first + 19), "x")
            .await;
        met |= are_together(receiver, "emptied_between", [first + 5, first + 15]).await;
        other.resume();
        let left: Vec<String> = (first + 10..first + 20).map(|id| id.to_string()).collect();
        let left: Vec<&str> = left.iter().map(String::as_str).collect();
        cluster.all_show("select id from emptied_between order by id", &left).await;
        if met {
            break;
        }
        origin.sql("truncate emptied_between").await;
        cluster.all_show("select count(*) from emptied_between", &["0"]).await;
    }
    assert!(met, "never was a row before applied together with a row behind");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_removes_the_keyless_rows_of_a_group_that_it_had_seen() {
    const INSERT: &str = "insert into log values (i), (null)";
    let (cluster, _turn) = cluster().await;
    let [origin, receiver, other] = [1, 2, 3].map(|number| cluster.node(number));
    origin.sql("create table log (id int)").await;
    repeat(origin, -60, -1, INSERT).await;
    cluster.all_show("select count(id) from log", &["60"]).await;
    let mut is_grouped = false;
    for first in (0..TRIES).map(|attempt| 100 * attempt + 1) {
        let last = "select max(id) from log";
        receiver.pause_agent();
        repeat(origin, first, first + 9, INSERT).await;
        shows(other, last, &(first + 9).to_string()).await;
        other.pause_idle_agent().await;
        repeat(origin, first + 10, first + 19, INSERT).await;
        other.sql(&format!("truncate log; insert into log values ({})", -100 - first)).await;
        receiver.resume();
        shows(receiver, last, &(first + 19).to_string()).await;
        is_grouped = are_together(receiver, "log", [first + 9, first + 10]).await;
        other.resume();
        let ends = format!("{}|{}", -100 - first, first + 19);
        cluster.all_show("select min(id), max(id) from log", &[&ends]).await;
        for node in cluster.nodes() {
            let counts = node.value("select count(id), count(*) from log").await;
            assert_eq!(counts, "11|21", "node {}", node.number());
        }
        if is_grouped {
            break;
        }
    }
    assert!(is_grouped, "no group contained both seen and unseen transactions");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_that_is_decoded_late_removes_an_older_row_of_a_group() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "deleted_between").await;
    let [origin, receiver] = [1, 2].map(|number| cluster.node(number));
    let mut met = false;
    for first in (0..TRIES).map(|attempt| 100 * attempt + 1) {
        origin.pause_idle_agent().await;
        receiver.pause_decoding().await;
        let insert = "insert into deleted_between values (i, 'x')";
        repeat(origin, first, first + 9, insert).await;
        let id = first + 5;
        receiver.sql(&format!("insert into deleted_between values ({id}, 'later')")).await;
        receiver.sql(&format!("delete from deleted_between where id = {id}")).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
        repeat(origin, first + 10, first + 19, insert).await;
        origin.resume();
        shows(receiver, &format!("select v from deleted_between where id = {}", first + 19), "x")
            .await;
        met |= are_together(receiver, "deleted_between", [id, first + 15]).await;
        receiver.resume_decoding().await;
        let left = format!("select count(*) from deleted_between where id >= {first}");
        cluster.all_show(&left, &["19"]).await;
        cluster.all_show(&format!("{left} and id = {id}"), &["0"]).await;
        if met {
            break;
        }
    }
    assert!(met, "never was the row applied together with one behind");
    cluster.assert_equal_rows().await;
}

/// A user locks the row for a long time. Meanwhile, the preceding rows are visible and unlocked.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_is_blocked_by_a_lock_releases_its_own_locks() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "locked_between").await;
    let [origin, receiver] = [1, 2].map(|number| cluster.node(number));
    repeat(origin, 1, 20, "insert into locked_between values (i, 'x')").await;
    shows(receiver, "select v from locked_between where id = 20", "x").await;
    let user = receiver.session().await;
    user.batch_execute("begin; update locked_between set v = 'mine' where id = 10").await.unwrap();
    origin.pause_idle_agent().await;
    repeat(origin, 1, 20, "update locked_between set v = 'y' where id = i").await;
    origin.resume();
    let seen = "select count(*) from locked_between where v = 'y'";
    eventually("what came before is seen", NOTICED, async || receiver.shows(seen, &["9"]).await)
        .await;
    user.batch_execute("update locked_between set v = 'mine' where id = 3").await.unwrap();
    user.batch_execute("commit").await.unwrap();
    cluster.all_show("select count(*) from locked_between where v = 'mine'", &["2"]).await;
    cluster.all_show(seen, &["18"]).await;
    cluster.assert_equal_rows().await;
}

/// Transactions of an origin that repeatedly write the same rows, several rows each, are applied as one group.
#[tokio::test(flavor = "multi_thread")]
async fn rows_written_repeatedly_in_a_group_match_the_origin() {
    let (cluster, _turn) = cluster().await;
    let [origin, receiver] = [1, 2].map(|number| cluster.node(number));
    let tables = "create table stock (id int primary key, n int not null, last int);
                  create table basket (id int primary key);
                  create table line (id int, place int, primary key (id, place));
                  create table seen (id int);
                  create table moved (id int primary key, n int not null default 0);
                  insert into stock select i, 0 from generate_series(0, 6) i;
                  insert into basket select i from generate_series(-60, 400) i;
                  insert into moved values (-1000), (5000)";
    origin.sql(tables).await;
    // One to three rows of stock, sometimes one of them twice; one to three lines.
    let order = "update stock set n = n + 1, last = i where id in (abs(i) % 7, abs(i) * 3 % 7);
                 update stock set n = n + 1 where id = abs(i) % 2;
                 delete from basket where id = i;
                 insert into line select i, place from generate_series(1, 1 + abs(i) % 3) place;
                 insert into seen values (i)";
    // A row takes the place that another one has just left.
    let step = "update moved set id = id + 1, n = i where id > 0; update moved set id = id + 1 where id < 0";
    repeat(origin, -60, -1, order).await;
    repeat(origin, -60, -1, step).await;
    cluster.all_show("select count(*) from seen", &["60"]).await;
    cluster.all_show("select id from moved order by id", &["-940", "5060"]).await;
    receiver.pause_agent();
    repeat(origin, 1, 400, order).await;
    repeat(origin, 1, 100, step).await;
    receiver.resume();
    cluster.all_show("select count(*) from seen", &["460"]).await;
    cluster.all_show("select id, n from moved order by id", &["-840|0", "5160|100"]).await;
    cluster.assert_equal_rows().await;
    let together = "select count(distinct xmin::text) < 100 from line where id > 0";
    assert_eq!(receiver.value(together).await, "t", "the transactions were applied one by one");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_string_that_is_too_long_for_the_local_column_is_quarantined_not_truncated() {
    let cluster = crate::unverified_cluster(2).await;
    let (origin, peer) = (cluster.node(1), cluster.node(2));
    origin.sql("create domain short as varchar(3); create domain nested as short").await;
    let cases = [
        ("varchar(9)", "varchar(3)", "a", "abcdef"),
        ("text", "char(3)", "abc", "abcdef"),
        ("text", "short", "a", "abcdef"),
        ("text", "nested", "a", "abcdef"),
        ("text[]", "nested[]", "{a}", "{abcdef}"),
        ("text[]", "varchar(3)[]", "{a}", "{abcdef}"),
        ("varbit", "varbit(3)", "1", "101010"),
    ];
    for (number, (wide, narrow, fits, long)) in cases.into_iter().enumerate() {
        let table = format!("narrowed_{number}");
        origin.sql(&format!("create table {table} (id int primary key, v {wide})")).await;
        cluster.all_show(&format!("table {table}"), &[]).await;
        crate::bad_input::only_here(peer, &format!("alter table {table} alter v type {narrow}"))
            .await;
        let write = format!(
            "do $$ begin for i in 1..100 loop
                 if i = 90 then insert into {table} values (i, '{long}');
                 else insert into {table} values (i, '{fits}'); end if;
                 commit;
             end loop; end $$"
        );
        origin.sql(&write).await;
        shows(peer, &format!("select max(id) from {table}"), "100").await;
        let stored = format!("select count(*) from {table} where id = 90");
        assert_eq!(peer.value(&stored).await, "0", "{narrow}");
    }
    assert_eq!(
        peer.value("select count(*) from synapsedb.quarantine").await,
        cases.len().to_string()
    );
}
