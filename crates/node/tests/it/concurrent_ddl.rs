//! Concurrent transactions with DDL on one node leave all nodes equal, and fail only where that is necessary.

use synapsedb_dev::client::Session;
use synapsedb_dev::shared::Borrowed;
use synapsedb_dev::{Cluster, Shared, eventually};

use crate::{NOTICED, binary, failover};

static CLUSTER: Shared = Shared::new();

/// A cluster on which all DDL runs on node 1. DDL on another node would wait for the open transactions of these tests,
/// and their next statements would queue behind it.
async fn shared() -> Borrowed {
    let cluster = CLUSTER.cluster(binary()).await;
    failover::make_primary(&cluster, 1).await;
    cluster
}

/// Creates a schema with these objects, and returns two sessions at the write endpoint that use it.
async fn sessions(cluster: &Cluster, schema: &str, objects: &str) -> [Session; 2] {
    let endpoint = cluster.write_endpoint();
    let sessions = [endpoint.session().await, endpoint.session().await];
    for session in &sessions {
        let settings = format!("set search_path = {schema}; set lock_timeout = '2min'");
        session.rows(&settings).await.unwrap();
    }
    sessions[0].rows(&format!("create schema {schema}; {objects}")).await.unwrap();
    sessions
}

async fn assert_serialization_failure(session: &Session, sql: &str) {
    let error = session.rows(sql).await.expect_err(sql);
    assert_eq!(error.code().unwrap().code(), "40001", "{sql}: {error:?}");
    session.rows("rollback").await.unwrap();
}

/// Runs `sql` in the second session, and commits the first session as soon as `sql` waits for it.
async fn run_after_commit(cluster: &Cluster, [holder, waiter]: &[Session; 2], sql: &str) {
    let pid = holder.rows("select pg_backend_pid()").await.unwrap().remove(0);
    let is_awaited = format!(
        "select count(*) > 0 from pg_locks where not granted and {pid} = any (pg_blocking_pids(pid))"
    );
    let release = async {
        let endpoint = cluster.write_endpoint();
        eventually(sql, NOTICED, async || endpoint.shows(&is_awaited, &["t"]).await).await;
        holder.rows("commit").await.unwrap();
    };
    tokio::join!(waiter.rows(sql), release).0.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn serializable_ddl_on_different_objects_does_not_conflict() {
    let cluster = shared().await;
    let tables = "create table t0 as select 1 as v; create table t1 as select 1 as v";
    let sessions = sessions(&cluster, "unrelated_ddl", tables).await;
    cluster.node(1).agent_server().sql("vacuum synapsedb.ddl").await;
    for (number, session) in sessions.iter().enumerate() {
        session.rows("begin isolation level serializable").await.unwrap();
        let migration = format!(
            "create type state{number} as enum ('new'); alter table t{number} alter v type float8 using random()"
        );
        session.rows(&migration).await.unwrap();
    }
    for (number, session) in sessions.iter().enumerate() {
        session.rows("commit").await.unwrap();
        cluster.all_show_as(1, &format!("table unrelated_ddl.t{number}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_can_be_replaced_again_with_an_old_snapshot() {
    let cluster = shared().await;
    let function = |value: u8| format!("create or replace function f() returns int return {value}");
    let [late, early] = sessions(&cluster, "replaced_twice", &function(1)).await;
    late.rows("begin isolation level repeatable read; select 1").await.unwrap();
    early.rows(&function(2)).await.unwrap();
    let user = "create table checked (id int primary key check (id <> f())); insert into checked values (1);
        alter table checked add copied int default f()";
    late.rows(&format!("{}; {user}; commit", function(3))).await.unwrap();
    cluster.all_show("select replaced_twice.f()", &["3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_newer_than_the_snapshot_is_not_altered() {
    let cluster = shared().await;
    let objects = "create table old (id int primary key); create table parent (id int) partition by list (id)";
    let [migration, other] = sessions(&cluster, "stale_snapshot", objects).await;
    for (table, change) in [
        ("new", "create table new (id int primary key); insert into new values (1), (2)"),
        ("old", "truncate old; insert into old values (1)"),
        ("parent", "create table part partition of parent default; insert into parent values (1)"),
    ] {
        let begin = "begin isolation level repeatable read; select 1";
        let alter = format!("alter table {table} add token uuid default gen_random_uuid(); commit");
        migration.rows(begin).await.unwrap();
        other.rows(change).await.unwrap();
        assert_serialization_failure(&migration, &alter).await;
        migration.rows(begin).await.unwrap();
        migration.rows(&alter).await.unwrap();
        cluster.all_show_as(1, &format!("select * from stale_snapshot.{table} order by 1")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_does_not_commit_after_a_referenced_object_has_changed() {
    let cluster = shared().await;
    let objects = "create type state as enum ('new', 'open'); create type unused as enum ('a');
        create domain amount as int; create schema old_home; create domain old_home.code as int";
    let [migration, other] = sessions(&cluster, "renamed_meanwhile", objects).await;
    for (level, column, change) in [
        ("read committed", "state default 'new'", "alter type state rename value 'new' to 'x'"),
        (
            "repeatable read",
            "state[] default '{open}'",
            "alter type state rename value 'open' to 'y'",
        ),
        ("serializable", "amount", "alter domain amount rename to quantity"),
        ("read committed", "quantity[]", "alter domain quantity rename to amount"),
        ("read committed", "old_home.code", "alter schema old_home rename to new_home"),
        (
            "read committed",
            "int",
            "alter default privileges in schema renamed_meanwhile grant select on tables to public",
        ),
    ] {
        migration.rows(&format!("begin isolation level {level}")).await.unwrap();
        migration.rows(&format!("create table t (c {column})")).await.unwrap();
        other.rows(change).await.unwrap();
        assert_serialization_failure(&migration, "commit").await;
    }
    migration
        .rows("begin; create table t (c state default 'x'); insert into t values ('y')")
        .await
        .unwrap();
    other.rows("alter type unused rename value 'a' to 'b'").await.unwrap();
    migration.rows("commit").await.unwrap();
    cluster.all_show("table renamed_meanwhile.t", &["y"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_commits_despite_concurrent_changes_that_do_not_affect_it() {
    let cluster = shared().await;
    crate::privileges::admin(cluster.node(1)).sql("create role bystander role synapsedb").await;
    let objects = "create type state as enum ('new'); create sequence s0; create sequence used;
        create function one() returns int return 1";
    let [migration, other] = sessions(&cluster, "unaffected", objects).await;
    for (number, level) in ["read committed", "repeatable read"].into_iter().enumerate() {
        migration.rows(&format!("begin isolation level {level}")).await.unwrap();
        let create = format!(
            "create table t{number} (s state[], n int default one() + nextval('used'));
             create temp table scratch (id serial) on commit drop"
        );
        migration.rows(&create).await.unwrap();
        let changes = format!(
            "alter sequence s{number} rename to s{}; grant usage on schema unaffected to bystander;
             grant usage on sequence used to bystander; alter function one() cost 5;
             alter type state add value 'v{number}';
             alter default privileges for role bystander grant select on tables to public;
             alter default privileges in schema unaffected grant execute on functions to bystander",
            number + 1
        );
        other.rows(&changes).await.unwrap();
        migration.rows("commit").await.unwrap();
        cluster.all_show(&format!("select count(*) from unaffected.t{number}"), &["0"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_a_nested_function_waits_for_writers() {
    let cluster = shared().await;
    let rate = |percent: u8| {
        format!(
            "create or replace function rate() returns int language plpgsql immutable as 'begin return {percent}; end'"
        )
    };
    let objects = format!(
        "{}; create function gross(int) returns int language plpgsql immutable
            as 'begin return $1 + nested_function.rate(); end';
        create table line (net int primary key, gross int generated always as (gross(net)) stored)",
        rate(19)
    );
    let sessions = sessions(&cluster, "nested_function", &objects).await;
    sessions[0].rows("begin; insert into line values (100)").await.unwrap();
    run_after_commit(&cluster, &sessions, &rate(21)).await;
    cluster.all_show("select gross from nested_function.line", &["119"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_locked_table_has_the_rows_of_the_last_writer() {
    let cluster = shared().await;
    let sessions = sessions(&cluster, "locked_copy", "create table t (id int primary key)").await;
    sessions[0].rows("begin; insert into t values (1)").await.unwrap();
    sessions[1].rows("begin isolation level repeatable read").await.unwrap();
    let copy = "lock table t in share mode; create table copy as table t; commit";
    run_after_commit(&cluster, &sessions, copy).await;
    cluster.all_show("table locked_copy.copy", &["1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_can_drain_a_table_long_after_it_created_statistics() {
    let cluster = crate::cluster(3).await;
    failover::make_primary(&cluster, 1).await;
    // The trigger makes the peers apply everything row by row.
    let checked = "create table t (a int, b int);
        create function ignore() returns trigger language plpgsql as 'begin return null; end';
        create constraint trigger late after insert on t initially deferred for each row execute function ignore();
        alter table t enable always trigger late";
    for (schema, objects) in [("statistics", "create table t (a int, b int)"), ("checked", checked)]
    {
        let [migration, _] = sessions(&cluster, schema, objects).await;
        drain_after_statistics(&cluster, &migration).await;
    }
}

async fn drain_after_statistics(cluster: &Cluster, migration: &Session) {
    // The constraint mode makes the transaction hold the definition lock from the start.
    let begin = "begin; create statistics s on a, b from t; set constraints all immediate";
    migration.rows(begin).await.unwrap();
    cluster.node(3).sql("select pg_logical_emit_message(true, 'audit', 'no rows')").await;
    let probe = "select max(xmin::text) from synapsedb.probe where node = 2";
    let before = cluster.node(2).agent_server().value(probe).await;
    eventually("node 2 writes a probe", NOTICED, async || {
        let is_new = cluster.node(2).agent_server().value(probe).await != before;
        is_new.then_some(()).ok_or_else(|| "it has not".to_owned())
    })
    .await;
    migration.rows("alter table t alter a set not null; commit").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_continues_while_a_transaction_creates_statistics() {
    let cluster = shared().await;
    let objects = "create table t (a int, b int); create table other (id int primary key)";
    let [migration, _] = sessions(&cluster, "continued", objects).await;
    cluster.all_show("select count(*) from continued.other", &["0"]).await;
    migration.rows("begin; create statistics s on a, b from t").await.unwrap();
    for node in cluster.nodes() {
        node.sql(&format!("insert into continued.other values ({})", node.number())).await;
    }
    migration.rows("alter table t alter a set not null").await.unwrap();
    cluster.all_show("select count(*) from continued.other", &["3"]).await;
    migration.rows("commit").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_type_change_is_checked_after_it_has_waited_in_its_commit() {
    let cluster = shared().await;
    let objects = "create type state as enum ('new'); create domain code as text; create table t (a int, b int)";
    let [holder, migration] = sessions(&cluster, "waited", objects).await;
    let ddl = "begin; create table u (s state default 'new'); alter domain code set not null";
    migration.rows(ddl).await.unwrap();
    let rename =
        "begin; alter type state rename value 'new' to 'open'; create statistics s on a, b from t;
        set constraints all immediate";
    holder.rows(rename).await.unwrap();
    let pid = migration.rows("select pg_backend_pid()").await.unwrap().remove(0);
    let release = async {
        let waits = format!("select count(*) from pg_locks where pid = {pid} and not granted");
        let server = cluster.node(1).agent_server();
        eventually("the commit waits", NOTICED, async || server.shows(&waits, &["1"]).await).await;
        holder.rows("commit").await.unwrap();
    };
    tokio::join!(assert_serialization_failure(&migration, "commit"), release);
}
