//! Per-table conflict policies resolve concurrent writes identically on all nodes.

use std::time::Duration;

use synapsedb_dev::{Cluster, Shared, eventually};
use tokio::sync::{Mutex, MutexGuard};

use crate::conflicts::concurrently;
use crate::{NOTICED, binary};

mod arriving;
mod changing;
mod window;

static CLUSTER: Shared = Shared::new();
static TURN: Mutex<()> = Mutex::const_new(());

async fn cluster() -> (impl std::ops::Deref<Target = Cluster>, MutexGuard<'static, ()>) {
    let turn = TURN.lock().await;
    (CLUSTER.cluster(binary()).await, turn)
}

async fn table(cluster: &Cluster, name: &str, columns: &str, policy: &str) {
    cluster.node(1).sql(&format!("create table {name} (id int primary key, {columns})")).await;
    cluster.node(1).sql(&format!("select synapsedb.set_policy('{name}', '{policy}')")).await;
    let shown =
        format!("select policy from synapsedb.policies() where relation = '{name}'::regclass");
    eventually("the policy is everywhere", NOTICED, async || {
        for node in cluster.nodes() {
            node.shows(&shown, &[policy]).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delta_columns_add_up() {
    let (cluster, _turn) = cluster().await;
    table(
        &cluster,
        "accounts",
        "owner text, balance bigint",
        "last_write_wins, delta(\"balance\")",
    )
    .await;
    cluster.node(1).sql("insert into accounts values (1, 'a', 100), (2, 'b', 100)").await;
    cluster.all_show("select count(*) from accounts", &["2"]).await;
    concurrently(
        &cluster,
        &[
            (1, "update accounts set balance = balance + 10 where id = 1"),
            (2, "update accounts set balance = balance - 25 where id = 1"),
            (3, "update accounts set balance = balance + 1, owner = 'c' where id = 1"),
            (1, "update accounts set balance = balance + 100 where id = 1"),
            (2, "update accounts set owner = 'd' where id = 2"),
            (3, "update accounts set balance = 0 where id = 2"),
        ],
    )
    .await;
    cluster.all_show("select balance from accounts order by id", &["186", "0"]).await;
    cluster.assert_equal_rows().await;
    cluster.node(2).sql("update accounts set balance = balance + 1").await;
    cluster.all_show("select balance from accounts order by id", &["187", "1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn columns_are_merged() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "merged", "a text, b text, c text", "merge_columns").await;
    cluster.node(1).sql("insert into merged values (1, '-', '-', '-')").await;
    cluster.all_show("select count(*) from merged", &["1"]).await;
    concurrently(
        &cluster,
        &[
            (1, "update merged set a = 'one', c = 'one' where id = 1"),
            (2, "update merged set b = 'two' where id = 1"),
            (3, "update merged set c = 'three' where id = 1"),
        ],
    )
    .await;
    cluster.all_show("select a, b, c from merged", &["one|two|three"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_write_wins() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "firsts", "v text", "first_write_wins").await;
    concurrently(
        &cluster,
        &[
            (3, "insert into firsts values (1, 'three')"),
            (1, "insert into firsts values (1, 'one')"),
            (2, "insert into firsts values (1, 'two')"),
        ],
    )
    .await;
    // The marker shows that node 2 has also applied the losing insert of node 1.
    cluster.node(1).sql("insert into firsts values (2, 'marker')").await;
    cluster.all_show("select v from firsts order by id", &["three", "marker"]).await;
    cluster.node(2).sql("update firsts set v = 'after'").await;
    cluster.all_show("select v from firsts", &["after", "after"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_preferred_origin_wins() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "owned", "v text", "origin_wins(2)").await;
    cluster.node(1).sql("insert into owned values (1, '-')").await;
    cluster.all_show("select count(*) from owned", &["1"]).await;
    concurrently(
        &cluster,
        &[
            (2, "update owned set v = 'two'"),
            (1, "update owned set v = 'one'"),
            (3, "update owned set v = 'three'"),
        ],
    )
    .await;
    cluster.all_show("select v from owned", &["two"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_defined_function_merges_conflicting_rows() {
    let (cluster, _turn) = cluster().await;
    let function = "create function public.longest(a jsonb, b jsonb) returns jsonb language sql immutable as \
                    $$ select case when length(a ->> 'v') > length(b ->> 'v') then a else b end $$";
    cluster.node(1).sql(function).await;
    table(&cluster, "folded", "v text", "function(public.longest)").await;
    cluster.node(1).sql("insert into folded values (1, '-')").await;
    cluster.all_show("select count(*) from folded", &["1"]).await;
    concurrently(
        &cluster,
        &[
            (2, "update folded set v = 'the longest of all'"),
            (1, "update folded set v = 'short'"),
            (3, "update folded set v = 'a bit longer'"),
        ],
    )
    .await;
    cluster.all_show("select v from folded", &["the longest of all"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_policy_is_refused() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table unruled (id int primary key, n int)").await;
    let session = cluster.node(1).session().await;
    for (sql, reason) in [
        ("select synapsedb.set_policy('unruled', 'best_write_wins')", "invalid conflict policy"),
        ("select synapsedb.set_delta('unruled', 'nothing')", "has no column"),
        ("select synapsedb.set_policy('pg_catalog.pg_class', 'merge_columns')", "must be owner"),
    ] {
        let error = session.rows(sql).await.unwrap_err();
        let text = error.as_db_error().map(|error| error.message().to_owned()).unwrap_or_default();
        assert!(text.contains(reason), "{sql}: {text}");
    }
    cluster.node(1).sql("select synapsedb.set_delta('unruled', 'n')").await;
    let shown = "select policy from synapsedb.policies() where relation = 'unruled'::regclass";
    cluster.all_show(shown, &["last_write_wins, delta(\"n\")"]).await;
}

/// An out-of-line (TOAST) value that the first write left unchanged is sent with that write.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_value_that_the_winning_write_did_not_change_is_kept() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "documents", "v text, document text", "first_write_wins").await;
    let here = cluster.node(1);
    here.sql("alter table documents alter document set storage external").await;
    here.sql("insert into documents values (1, '-', repeat('x', 5000))").await;
    cluster.all_show("select count(*) from documents", &["1"]).await;
    concurrently(
        &cluster,
        &[
            (2, "update documents set v = 'two' where id = 1"),
            (1, "update documents set v = 'one', document = 'short' where id = 1"),
            (3, "delete from documents where id = 1"),
        ],
    )
    .await;
    cluster.all_show("select v, length(document) from documents", &["two|5000"]).await;
    cluster.assert_equal_rows().await;
}

/// A row with concurrent writers is recomputed after a restart, unless a truncate has seen their writes.
#[tokio::test(flavor = "multi_thread")]
async fn truncated_rows_do_not_reappear_after_a_restart() {
    let (cluster, _turn) = cluster().await;
    table(&cluster, "emptied", "v text", "merge_columns").await;
    let [first, second, third] = [1, 2, 3].map(|number| cluster.node(number));
    // Nothing is pruned while a member has not seen it.
    third.stop();
    first.pause_idle_agent().await;
    second.sql("insert into emptied values (1, 'two'), (2, 'two')").await;
    first.sql("insert into emptied values (1, 'one')").await;
    first.resume();
    let both = "select id, v from emptied order by id";
    for node in [first, second] {
        let merged = async || node.shows(both, &["1|one", "2|two"]).await;
        eventually("the rows are merged", NOTICED, merged).await;
    }
    first.sql("truncate emptied").await;
    let gone = async || second.shows(both, &[]).await;
    eventually("the rows are gone", NOTICED, gone).await;
    // Node 2 loses the record that it has resolved the row. Its records of other tests' rows remain.
    second.kill_agent();
    let forget =
        "with gone as (delete from synapsedb.conflict where table_name = 'emptied' returning 1)
        select count(*) > 0 from gone";
    assert_eq!(second.agent_server().value(forget).await, "t");
    second.start();
    third.start();
    cluster.wait_ready().await;
    first.sql("insert into emptied values (3, 'after')").await;
    cluster.all_show(both, &["3|after"]).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.assert_equal_rows().await;
}
