//! A prepared statement keeps the literals and the result type that it was prepared with.

use super::{PID, Pool};
use crate::routed::{Way, database, routed_by_session};
use crate::router_transparency::script::{Step, bind, describe, execute, parse, q, run, sync, x};
use crate::router_transparency::wire::Wire;

const EPOCH: &str =
    "select extract(epoch from timestamptz '1970-01-02')::int, current_setting('timezone')";
/// What another client does between two transactions: it only uses the connection, makes the router discard the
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
