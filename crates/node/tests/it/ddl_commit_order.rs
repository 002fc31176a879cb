//! DDL that overlaps with the statement or the commit of other DDL leaves all nodes equal, or causes a warning.

use synapsedb_dev::{Cluster, eventually};
use tokio_postgres::error::SqlState;

use crate::not_replicated::psql;
use crate::{NOTICED, failover};

/// `pause()` waits for the test, and so does the commit of an insert into `paused_commit`.
const OBJECTS: &str = "create type state as enum ('a', 'b', 'c');
    create function pause() returns int language sql as 'select 1 from pg_advisory_xact_lock_shared(1)';
    create function pause_commit() returns trigger language plpgsql as 'begin perform pause(); return null; end';
    create table paused_commit (id serial primary key);
    create constraint trigger pause after insert on paused_commit initially deferred
        for each row execute function pause_commit()";

async fn start() -> Cluster {
    let cluster = crate::cluster(3).await;
    failover::make_primary(&cluster, 1).await;
    // `deadlock_timeout` limits the wait for concurrent DDL.
    cluster.node(1).agent_server().sql("alter role synapsedb set deadlock_timeout = '5min'").await;
    cluster.write_endpoint().sql(OBJECTS).await;
    cluster
}

/// Runs `first` until it pauses, then `second` until it ends or waits, and then lets both finish.
async fn overlap<T>(cluster: &Cluster, first: impl Future<Output = T>, second: &str) -> T {
    let server = cluster.node(1).agent_server();
    let gate = server.session().await;
    gate.rows("select pg_advisory_lock(1)").await.unwrap();
    let waits = async |event: &str| {
        let sql = format!("select count(*) > 0 from pg_stat_activity where {event}");
        eventually(event, NOTICED, async || server.shows(&sql, &["t"]).await).await;
    };
    let control = async {
        waits("wait_event = 'advisory' and usename = 'synapsedb'").await;
        let session = cluster.node(1).session().await;
        let mut running = std::pin::pin!(session.rows(second));
        let polls = "wait_event = 'PgSleep' and usename = 'synapsedb' and backend_xid is not null";
        let ended =
            tokio::select! { result = &mut running => Some(result), () = waits(polls) => None };
        gate.rows("select pg_advisory_unlock(1)").await.unwrap();
        match ended {
            Some(result) => result.unwrap(),
            None => running.await.unwrap(),
        }
    };
    tokio::join!(first, control).0
}

/// The output of a query string at the write endpoint.
async fn output(cluster: &Cluster, sql: &str) -> String {
    let (endpoint, sql) = (cluster.write_endpoint(), sql.to_owned());
    tokio::task::spawn_blocking(move || psql(&endpoint, &sql)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_waits_for_ddl_that_has_passed_its_checks() {
    let cluster = start().await;
    let create = "create table t (s state default 'a'); insert into paused_commit default values";
    overlap(&cluster, output(&cluster, create), "alter type state rename value 'a' to 'x'").await;
    cluster.write_endpoint().sql("insert into t default values").await;
    cluster.all_show("table t", &["x"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_revoke_precedes_later_ddl() {
    let cluster = start().await;
    let server = cluster.node(1).agent_server();
    let gate = server.session().await;
    gate.rows("select pg_advisory_lock(1)").await.unwrap();
    let waits = async |event: &str, count: &str| {
        let sql = format!(
            "select count(*) from pg_stat_activity
            where wait_event = '{event}' and usename = 'synapsedb' and backend_xid is not null"
        );
        eventually(event, NOTICED, async || server.shows(&sql, &[count]).await).await;
    };
    let first = output(&cluster, "create table t (); insert into paused_commit default values");
    let revoke = async {
        waits("advisory", "1").await;
        output(&cluster, "revoke usage on type state from public").await
    };
    let later = async {
        waits("PgSleep", "1").await;
        output(&cluster, "create table later ()").await
    };
    let release = async {
        waits("PgSleep", "2").await;
        gate.rows("select pg_advisory_unlock(1)").await.unwrap();
    };
    let (_, text, _, ()) = tokio::join!(first, revoke, later, release);
    assert!(!text.contains("WARNING"), "{text}");
    let order = "select pg_xact_commit_timestamp(t.xmin) < pg_xact_commit_timestamp(c.xmin)
        from pg_type t, pg_class c where (typname, relname) = ('state', 'later')";
    assert_eq!(server.value(order).await, "t");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_during_the_first_statement_is_detected() {
    let cluster = start().await;
    let session = cluster.write_endpoint().session().await;
    session.rows("create table t (id int primary key); insert into t values (1)").await.unwrap();
    let alter = session.rows("alter table t add s state default 'a', add n int default pause()");
    let result = overlap(&cluster, alter, "alter type state rename value 'a' to 'x'").await;
    assert_eq!(result.unwrap_err().code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_that_still_waits_for_other_nodes_is_detected() {
    let cluster = start().await;
    cluster.write_endpoint().sql("create table held (id int primary key)").await;
    cluster.all_show("table held", &[]).await;
    let holders = [cluster.node(2).session().await, cluster.node(3).session().await];
    for holder in &holders {
        holder.rows("begin; lock table held").await.unwrap();
    }
    let (renamer, session) = (cluster.node(1).session().await, cluster.node(1).session().await);
    let rename = "set synchronous_commit = remote_apply;
        insert into held values (1); alter type state rename value 'a' to 'x'";
    let create = async {
        let server = cluster.node(1).agent_server();
        let waits = "select wait_event from pg_stat_activity where query ~ '^set synchronous_commit = remote_apply'";
        eventually("the commit waits", NOTICED, async || server.shows(waits, &["SyncRep"]).await)
            .await;
        session.rows("begin; create table t (s state default 'a')").await.unwrap();
        for holder in &holders {
            holder.rows("rollback").await.unwrap();
        }
    };
    tokio::join!(renamer.rows(rename), create).0.unwrap();
    let error = session.rows("commit").await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_with_immediate_constraints_is_detected() {
    let cluster = start().await;
    let (session, endpoint) = (cluster.write_endpoint().session().await, cluster.write_endpoint());
    session.rows("begin; create table t (s state default 'a')").await.unwrap();
    endpoint.sql("set constraints all immediate; alter type state rename value 'a' to 'x'").await;
    let error = session.rows("commit").await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_on_all_tables_finds_the_same_tables_on_all_nodes() {
    let cluster = start().await;
    let grant = "grant select on all tables in schema public to public; select pause()";
    overlap(&cluster, output(&cluster, grant), "create table t (id int primary key)").await;
    let is_granted = "select relname, relacl is not null from pg_class
        where relname in ('paused_commit', 't') order by 1";
    cluster.all_show(is_granted, &["paused_commit|t", "t|f"]).await;

    // A transaction that stays open delays other DDL only for a limited time.
    let open = cluster.write_endpoint().session().await;
    open.rows("begin; revoke select on all tables in schema public from public").await.unwrap();
    for sql in [
        "set lock_timeout = 100; create table u (id int primary key)",
        "create schema other; set statement_timeout = '6s'; grant select on all tables in schema other to public",
    ] {
        let text = output(&cluster, sql).await;
        assert!(text.contains("could not wait for a concurrent transaction"), "{sql}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_concurrent_change_of_privileges_causes_a_warning() {
    let cluster = start().await;
    let defaults = "alter default privileges in schema public";
    let cases = [
        ("repeatable read", format!("{defaults} grant select on tables to public")),
        ("read committed", format!("{defaults} revoke select on tables from public")),
        ("read committed", "revoke usage on type state from public".to_owned()),
    ];
    for (number, (level, change)) in cases.iter().enumerate() {
        let create = format!(
            "begin isolation level {level}; create table t{number} (); select pause(); commit"
        );
        let text = overlap(&cluster, output(&cluster, &create), change).await;
        assert!(text.contains("concurrently with this DDL"), "{change}: {text}");
        let text = output(&cluster, &format!("create table later{number} ()")).await;
        assert!(!text.contains("WARNING"), "{change}: {text}");
    }
    let other = "create schema other; alter default privileges in schema other grant select on tables to public";
    let text =
        overlap(&cluster, output(&cluster, "create table unrelated (); select pause()"), other)
            .await;
    assert!(!text.contains("WARNING"), "{text}");
}
