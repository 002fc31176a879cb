//! A prepared statement keeps the literals and the result type that it was prepared with, and preparing it does not
//! stall on a full pool.

use std::process::Stdio;

use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::programs;
use synapsedb_dev::{Cluster, eventually};
use tokio::io::AsyncWriteExt as _;

use super::{PID, Pool, await_value};
use crate::routed::{Way, database, routed_by_session};
use crate::router_transparency::script::{
    Step, bind, close, describe, execute, parse, q, raw, run, sync, x,
};
use crate::router_transparency::wire::Wire;
use crate::{NOTICED, binary};

const EPOCH: &str =
    "select extract(epoch from timestamptz '1970-01-02')::int, current_setting('timezone')";
/// Another client's activity between two transactions: it only uses the connection, makes the router discard the
/// plans, or drops the statements.
const INTERFERENCE: [&str; 3] = ["select", "set work_mem = '9MB'", "deallocate all"];

fn prepare(sql: &str) -> Step {
    x([parse("s", sql), sync()])
}

/// Compares the responses with those of a direct connection, which must include `expected`.
async fn compare(pool: &Pool, steps: &[Step], expected: &str) {
    for interference in INTERFERENCE {
        let mut responses = Vec::new();
        for server in [&pool.direct(), &pool.endpoint] {
            let (mut client, _) = Wire::login(server, &[]).await;
            let (mut other, _) = Wire::login(server, &[]).await;
            let mut lines = Vec::new();
            for step in steps {
                if client.status == b'I' {
                    other.value(interference).await;
                }
                lines.extend(step.on(&mut client).await);
            }
            if server.port == pool.endpoint.port {
                assert_eq!(client.value(PID).await, other.value(PID).await, "the client is pooled");
            }
            responses.push(lines);
        }
        assert!(responses[0].iter().any(|line| line.contains(expected)), "{:?}", responses[0]);
        assert_eq!(responses[1], responses[0], "{interference}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn literals_keep_their_time_zone() {
    let setup = "alter database literal_zones set timezone = 'UTC'; create role tenant role synapsedb;
        create table secured as select 1 as id; grant select on secured to public;
        alter table secured enable row level security; create policy everyone on secured using (true);
        create function enter() returns text language plpgsql
            as $$ begin return set_config('timezone', 'Asia/Tokyo', true); end $$";
    let pool = Pool::new("literal_zones", setup).await;
    let (tokyo, s) = (|| q("set timezone = 'Asia/Tokyo'"), || run("s", &[]));
    let local = || q("begin; set local timezone = 'Asia/Tokyo'");
    let bound = |zone| {
        let sql = "select set_config($1, $2, true)";
        [parse("", sql), bind("", &["timezone", zone]), execute("", 0)]
    };
    let use_s = || [bind("s", &[]), execute("", 0)];
    let described = x([describe(b'S', "s"), sync()]);
    for steps in [
        vec![prepare(EPOCH), tokyo(), s(), s(), described, s(), q("reset timezone"), s()],
        vec![prepare(EPOCH), tokyo(), q("execute s"), q("execute s")],
        vec![
            prepare(EPOCH),
            tokyo(),
            s(),
            q("set search_path = b"),
            s(),
            q("reset search_path"),
            s(),
        ],
        vec![prepare(EPOCH), local(), s(), s(), q("commit"), s(), q("show timezone")],
        vec![prepare(EPOCH), q("begin; select enter()"), s(), q("rollback"), s()],
        vec![prepare(EPOCH), x(bound("Asia/Tokyo").into_iter().chain(use_s()).chain([sync()]))],
        vec![prepare(EPOCH), q("begin"), tokyo(), s(), q("commit"), s(), q("show timezone")],
    ] {
        compare(&pool, &steps, "D 86400|Asia/Tokyo").await;
    }
    let batch = bound("Asia/Tokyo").into_iter().chain([parse("s", EPOCH)]).chain(bound("UTC"));
    for steps in [
        vec![tokyo(), prepare(EPOCH), q("reset timezone"), s()],
        vec![local(), prepare(EPOCH), s(), q("commit"), s(), s()],
        vec![x(batch.chain(use_s()).chain([sync()])), s()],
    ] {
        compare(&pool, &steps, "D 54000|UTC").await;
    }
    // PostgreSQL analyzes the statement again after these commands.
    for sql in ["set search_path = pg_catalog", "discard plans"] {
        let steps = [prepare(EPOCH), tokyo(), q(sql), s(), s()];
        compare(&pool, &steps, "D 54000|Asia/Tokyo").await;
    }
    let secured = prepare(&format!("{EPOCH} from secured"));
    compare(&pool, &[secured, tokyo(), q("set role tenant"), s(), s()], "D 54000|Asia/Tokyo").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn literals_keep_their_time_zone_in_session_mode() {
    let cluster = routed_by_session().await;
    let server = database(&cluster, "session_literals", Way::Write).await;
    let (mut client, _) = Wire::login(&server, &[("timezone", "UTC")]).await;
    prepare(EPOCH).on(&mut client).await;
    client.value("set timezone = 'Asia/Tokyo'").await;
    assert_eq!(run("s", &[]).on(&mut client).await[1], "D 86400|Asia/Tokyo");
}

#[tokio::test(flavor = "multi_thread")]
async fn literals_keep_their_other_settings() {
    let pool = Pool::new("literal_styles", "select").await;
    for (literal, change, expected) in [
        ("extract(month from date '01/02/2024')", "datestyle = 'ISO, DMY'", "D 1"),
        ("extract(hour from interval '-1 2:00')", "intervalstyle = sql_standard", "D 2"),
        ("('{null}'::text[])[1]", "array_nulls = off", "D NULL"),
        ("1 = null", "transform_null_equals = on", "D NULL"),
        (r"length('a\nb')", "standard_conforming_strings = off", "D 4"),
        ("length('é')", "client_encoding = latin1", "D 1"),
    ] {
        let (sql, set) = (format!("select {literal}"), format!("set {change}"));
        compare(&pool, &[prepare(&sql), q(&set), run("s", &[]), run("s", &[])], expected).await;
    }
}

/// Prepares a statement, changes its result type, and expects the error of a direct connection.
async fn is_rejected(pool: &Pool, before: &str, sql: &str, change: &str) {
    for interference in INTERFERENCE {
        for server in [&pool.direct(), &pool.endpoint] {
            let (mut client, _) = Wire::login(server, &[]).await;
            let (mut other, _) = Wire::login(server, &[]).await;
            other
                .value("drop table if exists t; create table t (n a, id serial primary key)")
                .await;
            client.value(before).await;
            assert_eq!(prepare(sql).on(&mut client).await, ["1", "Z I"]);
            assert_eq!(run("s", &[]).on(&mut client).await[0], "2");
            client.value(change).await;
            other.value(interference).await;
            for _ in 0..2 {
                let lines = run("s", &[]).on(&mut client).await;
                assert!(lines[0].contains("C=0A000 M=cached plan"), "{interference}: {lines:?}");
            }
            x([parse("new", sql), sync()]).on(&mut client).await;
            assert_eq!(run("new", &[]).on(&mut client).await[0], "2");
        }
    }
}

const TYPES: &str = "create type a as enum ('x'); create type b as enum ('x')";

#[tokio::test(flavor = "multi_thread")]
async fn another_user_defined_result_type_is_rejected() {
    let pool = Pool::new("user_types", TYPES).await;
    is_rejected(&pool, "select", "table t", "alter table t alter n type b using 'x'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_result_type_is_rejected_without_the_temporary_table() {
    let pool = Pool::new("temporary_result", TYPES).await;
    is_rejected(&pool, "create temp table t (n int)", "table t", "drop table pg_temp.t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_result_type_of_a_rewritten_statement_is_rejected() {
    let pool = Pool::new("rewritten_result", TYPES).await;
    let sql = "select n from t, pg_prepared_statements";
    is_rejected(&pool, "select", sql, "alter table t alter n type text").await;
}

/// A node whose pools have one connection, for tests that change more than a database.
async fn own_cluster() -> Cluster {
    let cluster = binary().lay_out(1);
    cluster.node(1).configure("router.pool_size", 1);
    cluster.node(1).configure("router.workers", 1);
    cluster.start().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn another_user_defined_result_type_is_rejected_after_a_restart() {
    let cluster = own_cluster().await;
    let (node, endpoint) = (cluster.node(1), cluster.write_endpoint());
    let (mut client, _) = Wire::login(&endpoint, &[]).await;
    client.value(&format!("{TYPES}; create table t (changed a, kept a, id int primary key)")).await;
    for column in ["changed", "kept"] {
        x([parse(column, &format!("select {column} from t")), sync()]).on(&mut client).await;
    }
    node.shut_down_postgres(NOTICED);
    eventually("the server has restarted", NOTICED, async || {
        endpoint.shows("select 1", &["1"]).await
    })
    .await;
    endpoint.sql("alter table t alter changed type b using 'x'").await;
    assert_eq!(run("kept", &[]).on(&mut client).await, ["2", "C SELECT 0", "Z I"]);
    let lines = run("changed", &[]).on(&mut client).await;
    assert!(lines[0].contains("C=0A000 M=cached plan"), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_with_different_role_settings_do_not_share_result_types() {
    let setup = "set role synapsedb; create schema old; create schema new;
        create type old.e as enum ('old'); create table old.t as select 'old'::old.e;
        create type new.e as enum ('new'); create table new.t as select 'new'::new.e";
    let pool = Pool::new("default_paths", setup).await;
    let mut clients = Vec::new();
    for path in ["old", "new"] {
        let sql =
            format!("alter role synapsedb in database default_paths set search_path = {path}");
        pool.admin.sql(&sql).await;
        let mut client = pool.client().await;
        assert_eq!(prepare("table t").on(&mut client).await, ["1", "Z I"]);
        clients.push((path, client));
    }
    for interference in INTERFERENCE {
        for (path, client) in &mut clients {
            pool.client().await.value(interference).await;
            let lines = run("s", &[]).on(client).await;
            assert_eq!(lines, ["2", &format!("D {path}"), "C SELECT 1", "Z I"], "{interference}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn literals_keep_their_time_zone_if_its_name_is_computed() {
    let pool =
        Pool::new("computed_zone", "alter database computed_zone set timezone = 'UTC'").await;
    let tokyo = || q("begin; select set_config(reverse('enozemit'), 'Asia/Tokyo', true)");
    let s = || run("s", &[]);
    compare(&pool, &[prepare(EPOCH), tokyo(), s(), q("commit"), s()], "D 86400|Asia/Tokyo").await;
    compare(&pool, &[tokyo(), prepare(EPOCH), q("commit"), s(), s()], "D 54000|UTC").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_literal_now_never_has_the_time_of_another_client() {
    let setup = "create function stamp() returns timestamptz language plpgsql
        as $$ begin return timestamptz 'now'; end $$";
    let pool = Pool::new("clock_literals", setup).await;
    let mut results = Vec::new();
    for server in [&pool.direct(), &pool.endpoint] {
        for sql in ["select timestamptz 'now' > $1", "select stamp() > $1"] {
            let mut clients = Vec::new();
            for _ in 0..3 {
                let (mut client, _) = Wire::login(server, &[]).await;
                let before = client.value("select now()").await;
                prepare(sql).on(&mut client).await;
                results.push(run("s", &[&before]).on(&mut client).await.swap_remove(1));
                clients.push(client);
            }
        }
    }
    assert_eq!(results, ["D t"; 12]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_uses_an_inherited_plan_in_the_transaction_that_changes_the_time_zone() {
    let setup = "alter database local_zone set timezone = 'UTC'; set role synapsedb;
        create function epoch(int) returns int immutable language plpgsql as $$ begin
            raise notice '%', extract(epoch from timestamptz '1970-01-01')::int; return 0; end $$;
        create table t (id int primary key); insert into t values (1); create index i on t (epoch(id))";
    let pool = Pool::new("local_zone", setup).await;
    let (set, local) = ("set timezone = 'Asia/Tokyo'", "begin; set local timezone = 'Asia/Tokyo'");
    let long = |sql| q(&format!("{sql}; select epoch(1) /*{}*/", " ".repeat(2 << 20)));
    let extended = |sql| [parse("", sql), bind("", &[]), execute("", 0)];
    let batch = |all: &[&'static str]| {
        Vec::from_iter(all.iter().copied().flat_map(extended).chain([sync()]))
    };
    let pipelined = |sql| x(batch(&[set]).into_iter().chain(batch(&[sql])));
    let (mut utc, mut failures) = (pool.client().await, Vec::new());
    let cases = [
        vec![q(local), q("analyze t")],
        vec![q(local), q("reindex table t")],
        vec![q(local), x(batch(&["cluster t using i"]))],
        vec![q(&format!("{set}; analyze t"))],
        vec![pipelined("vacuum full t")],
        vec![pipelined("create index concurrently on t (epoch(id))")],
        vec![x(batch(&["begin", set, "commit", "vacuum full t"]))],
        vec![x(extended(set).into_iter().chain([raw(b'Q', b"select epoch(1)\0")]))],
        vec![q(local), long("lock t")],
        vec![q(local), long("set transaction isolation level serializable")],
        vec![q(local), q("savepoint a"), q(")"), long("rollback to a")],
    ];
    for (number, steps) in cases.into_iter().enumerate() {
        let (mut tokyo, mut lines) = (pool.client().await, String::new());
        for client in [&mut tokyo, &mut utc] {
            client.value("select epoch(1)").await;
        }
        for step in steps {
            lines = step.on(&mut tokyo).await.concat();
        }
        let is_wrong = ["M=0", "S=ERROR", "DISCARD"].iter().any(|part| lines.contains(part));
        if is_wrong || !lines.contains("M=-32400") {
            failures.push((number, lines));
        }
        tokyo.value("rollback").await;
    }
    assert_eq!(failures, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_pool_prepares_statements_but_starts_no_transaction() {
    let pool = Pool::new("full_pool", "select").await;
    let (mut holder, mut client) = (pool.client().await, pool.client().await);
    let (mut direct, _) = Wire::login(&pool.direct(), &[]).await;
    holder.value("begin").await;
    for step in [
        x([parse("s", "select v from items where id = $1"), describe(b'S', "s"), sync()]),
        prepare("select 'duplicate'"),
        x([parse("", "table missing"), sync()]),
        x([describe(b'S', "s"), close(b'S', "s"), sync()]),
    ] {
        assert_eq!(step.on(&mut client).await, step.on(&mut direct).await);
    }
    let pipeline = x([parse("s", "select"), sync(), raw(b'Q', b"begin\0")]);
    client.send(&pipeline.into_bytes()).await;
    assert_eq!(client.answer(1).await, ["1", "Z I"]);
    assert_eq!(prepare("select").on(&mut pool.client().await).await, ["1", "Z I"]);
    let open = "select count(*) from pg_stat_activity where datname = 'full_pool' and state ~ 'in transaction'";
    assert_eq!(pool.admin.value(open).await, "1");
    drop(direct);
    let all = "select count(*) from pg_stat_activity where datname = 'full_pool' and usename = 'synapsedb'";
    await_value(&pool.admin, all, "1").await;
    holder.value("commit").await;
    assert_eq!(client.answer(1).await, ["C BEGIN", "Z T"]);
}

/// Runs 3 transactions in each of 8 sessions, which one thread serves.
async fn run_pgbench(server: &Server, script: &str) {
    let mut pgbench = tokio::process::Command::new(programs(None).unwrap().join("pgbench"))
        .args("-n -M prepared -c 8 -j 1 -t 3 -f -".split(' '))
        .arg(server.url())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    pgbench.stdin.take().unwrap().write_all(script.as_bytes()).await.unwrap();
    let output = tokio::time::timeout(NOTICED, pgbench.wait_with_output()).await;
    let output = output.expect("pgbench has stalled").unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_pgbench_thread_serves_more_sessions_than_the_pool_has_connections() {
    let cluster = own_cluster().await;
    let endpoint = cluster.write_endpoint();
    endpoint.sql("create table t (k int primary key, v int); insert into t values (1, 0)").await;
    let block = "begin;\nupdate t set v = v + 1 where k = 1;\nselect v from t where k = 1;\nend;\n";
    let pipeline = format!("\\startpipeline\n{block}\\endpipeline\n{block}");
    for setup in ["select", "select synapsedb.distribute('t', 'k')"] {
        endpoint.sql(setup).await;
        run_pgbench(&endpoint, block).await;
        run_pgbench(&endpoint, &pipeline).await;
    }
    assert_eq!(endpoint.value("select v from t").await, (2 * 3 * 24).to_string());
}
