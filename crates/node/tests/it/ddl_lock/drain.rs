//! DDL that can invalidate writes on other nodes.

use synapsedb_dev::{Cluster, eventually};

use super::{await_sleep, open, outcome, routed, spawn};
use crate::failover::says;
use crate::{NOTICED, dumps};

async fn create(cluster: &Cluster, table: &str) {
    cluster.node(1).sql(&format!("create table {table} (id int primary key, v int)")).await;
    cluster.all_show(&format!("select count(*) from {table}"), &["0"]).await;
}

pub async fn check_constraint_fails_on_a_row_in_flight(cluster: &Cluster) {
    create(cluster, "checked").await;
    for (statement, sqlstate) in [
        ("alter table checked add check (v > 0)", "23514"),
        ("do $$ begin alter table public.\"checked\" alter v type smallint; end $$", "22003"),
        ("create unique index on checked (v)", "23505"),
        ("create index on checked ((1 / (v + 70000)))", "22012"),
        ("create index concurrently failing on checked ((1 / (v + 70000)))", "22012"),
    ] {
        let writer = routed(cluster, 2).await;
        writer.rows("begin").await.unwrap();
        writer.rows("insert into checked values (1, -70000), (2, -70000)").await.unwrap();
        let ddl = spawn(routed(cluster, 1).await, statement);
        await_sleep(cluster.node(1), statement).await;
        writer.rows("commit").await.unwrap();
        assert_eq!(ddl.await.unwrap().1, sqlstate, "{statement}");
        cluster.node(1).sql("drop index if exists failing; delete from checked").await;
        cluster.all_show("select count(*) from checked", &["0"]).await;
    }
}

pub async fn lagging_node_does_not_hold_up_the_writers_of_another(cluster: &Cluster) {
    create(cluster, "lagging").await;
    create(cluster, "resumed").await;
    let reader = open(cluster.node(3), "select from lagging").await;
    cluster.node(1).sql("alter table lagging add extra int").await;
    let calls =
        async || cluster.node(1).metric("synapsedb_peers_calls_total", "raise_barrier").await;
    let before = calls().await;
    let ddl = spawn(routed(cluster, 1).await, "alter table resumed add check (v > 0)");
    eventually("both peers have responded", NOTICED, async || {
        (calls().await >= before + 2.0).then_some(()).ok_or_else(String::new)
    })
    .await;
    let writer = routed(cluster, 2).await;
    assert_eq!(outcome(&writer, "insert into resumed values (1, -1)").await, "ok");
    reader.rows("commit").await.unwrap();
    assert_eq!(ddl.await.unwrap().1, "23514", "the second barrier must cover the row");
}

/// `ADD COLUMN` does not drain, so these rows arrive after the statements that follow it.
pub async fn rows_in_flight_get_the_initial_values_of_new_columns(cluster: &Cluster) {
    create(cluster, "widened").await;
    cluster.node(1).sql("insert into widened values (1, 1)").await;
    cluster.all_show("select count(*) from widened", &["1"]).await;
    let writer =
        open(cluster.node(3), "update widened set v = 9; insert into widened values (2, 2)").await;
    for statement in [
        "alter table widened add plain int, add filled int default 7",
        "alter table widened alter plain set default 8, alter filled set default 8",
        "update widened set plain = v, filled = v",
    ] {
        cluster.node(1).sql(statement).await;
    }
    writer.rows("commit").await.unwrap();
    cluster.all_show("table widened order by id", &["1|9||7", "2|2||7"]).await;

    // With a conflict policy, it does drain.
    cluster.node(1).sql("select synapsedb.set_policy('widened', 'merge_columns')").await;
    cluster.all_show("select table_name from synapsedb.policy", &["widened"]).await;
    let writer = open(cluster.node(3), "update widened set v = 5").await;
    let ddl = spawn(
        cluster.node(1).session().await,
        "alter table widened add copy int; update widened set copy = v",
    );
    says(cluster, &["locks"], "writes to drain").await;
    writer.rows("commit").await.unwrap();
    assert_eq!(ddl.await.unwrap().1, "ok");
    cluster.all_show("select distinct v, copy from widened", &["5|5"]).await;
}

pub async fn rename_waits_for_open_writers_and_holds_up_new_ones(cluster: &Cluster) {
    create(cluster, "renamed").await;
    let early = open(cluster.node(2), "insert into renamed values (1, 1)").await;
    let session = routed(cluster, 1).await;
    session.rows("begin").await.unwrap();
    let ddl = spawn(session, "alter table renamed rename v to w");
    says(cluster, &["locks"], "writes to drain").await;
    early.rows("commit").await.unwrap();
    let (session, code) = ddl.await.unwrap();
    assert_eq!(code, "ok");

    let insert = "insert into renamed values (2, 2)";
    let late = spawn(cluster.node(3).session().await, insert);
    await_sleep(cluster.node(3), insert).await;
    assert!(!dumps::schema(cluster.node(3).server()).concat().contains("synapsedb_drain"));
    cluster.node(3).sql("insert into checked values (7, 7)").await;
    session.rows("commit").await.unwrap();
    let (late, code) = late.await.unwrap();
    assert_eq!(code, "40001");
    cluster.all_show("select id, w from renamed", &["1|1"]).await;
    while outcome(&late, insert).await == "40001" {}
    cluster.all_show("select id, w from renamed order by id", &["1|1", "2|2"]).await;
}

pub async fn held_writer_ignores_that_the_agent_waits_for_another_session(cluster: &Cluster) {
    create(cluster, "held").await;
    create(cluster, "unrelated").await;
    let (node, insert) = (cluster.node(3), "insert into held values (1, 1)");
    let ddl = open(cluster.node(1), "alter table held rename v to w").await;
    let writer = spawn(node.session().await, insert);
    await_sleep(node, insert).await;
    let blocker = open(node, "lock unrelated").await;
    cluster.node(2).sql("insert into unrelated values (1, 1)").await;
    let has_waited = "select count(*) from pg_locks
        where relation = 'unrelated'::regclass and waitstart < now() - interval '200 ms'";
    eventually("an apply worker waits", NOTICED, async || node.shows(has_waited, &["1"]).await)
        .await;
    blocker.rows("rollback").await.unwrap();
    ddl.rows("rollback").await.unwrap();
    assert_eq!(writer.await.unwrap().1, "ok");
}

pub async fn writer_that_wants_the_lock_is_in_a_deadlock_with_the_drain(cluster: &Cluster) {
    create(cluster, "ring").await;
    let writer = routed(cluster, 2).await;
    writer.rows("begin").await.unwrap();
    writer.rows("insert into ring values (1, 1)").await.unwrap();
    let statement = "alter table ring alter v set not null";
    let ddl = spawn(routed(cluster, 1).await, statement);
    says(cluster, &["locks"], "writes to drain").await;
    let second = spawn(writer, "create table ring_log (id int primary key)");
    assert_eq!(ddl.await.unwrap().1, "40P01", "the younger transaction is the victim");
    let (writer, code) = second.await.unwrap();
    assert_eq!(code, "ok");
    writer.rows("commit").await.unwrap();
}

/// PostgreSQL does not show the statements of an SQL function, so the drain follows the statement.
pub async fn unexamined_statement_fails_if_rows_are_in_flight(cluster: &Cluster) {
    create(cluster, "hidden").await;
    let function =
        "create function migrate() returns void language sql as 'alter table hidden rename v to w'";
    cluster.node(1).sql(function).await;
    let writer = open(cluster.node(2), "insert into hidden values (1, 1)").await;
    let ddl = spawn(cluster.node(1).session().await, "select migrate()");
    says(cluster, &["locks"], "writes to drain").await;
    writer.rows("commit").await.unwrap();
    let (session, code) = ddl.await.unwrap();
    assert!(["40001", "57014"].contains(&code.as_str()), "{code}");
    cluster.all_show("select v from hidden", &["1"]).await;
    assert_eq!(outcome(&session, "select migrate()").await, "ok");
    cluster.all_show("select w from hidden", &["1"]).await;
}

/// The drain waits for the decoding of the row, which needs a lock on the type.
pub async fn altered_type_does_not_block_decoding(cluster: &Cluster) {
    let node = cluster.node(1);
    let setup = "create type early as (a int); create table of_early (id int primary key, v early);
        create type late as (a int); create table of_late (id int primary key, v late);
        create function widen() returns void language sql as 'alter type late add attribute b int'";
    node.sql(setup).await;
    cluster.all_show("select count(*) from of_late", &["0"]).await;
    for (table, statement, expected, value) in [
        ("of_early", "alter type early add attribute b int", "ok", "(1,)"),
        ("of_late", "select widen()", "40001", "(1)"),
    ] {
        node.pause_decoding().await;
        node.sql(&format!(
            "set local synchronous_commit = local; insert into {table} values (1, '(1)')"
        ))
        .await;
        let ddl = spawn(node.session().await, statement);
        await_sleep(node, statement).await;
        node.resume_decoding().await;
        assert_eq!(ddl.await.unwrap().1, expected, "{statement}");
        cluster.all_show(&format!("select v from {table}"), &[value]).await;
    }
}

pub async fn row_that_missed_a_conversion_is_reported(cluster: &Cluster) {
    create(cluster, "converted").await;
    let writer = open(cluster.node(2), "insert into converted values (1, 1)").await;
    cluster
        .node(1)
        .sql("set synapsedb.ddl_drain = off; alter table converted alter v type int using v * 100")
        .await;
    writer.rows("commit").await.unwrap();
    says(cluster, &["status"], "converted").await;
    cluster.command(&["verify", "--repair", "--from", "2", "--yes"]);
    cluster.all_show("select v from converted", &["100"]).await;
}

pub async fn rename_without_a_drain_quarantines_the_row(cluster: &Cluster) {
    create(cluster, "undrained").await;
    let writer = open(cluster.node(2), "insert into undrained values (1, 1)").await;
    cluster.node(1).sql("set synapsedb.ddl_drain = off; alter table undrained rename v to w").await;
    writer.rows("commit").await.unwrap();
    says(cluster, &["repl", "quarantine"], "undrained").await;
}
