//! DDL after which other nodes can store other values causes a warning, and other DDL does not.

use synapsedb_dev::Cluster;

use crate::not_replicated::psql;
use crate::{failover, shared};

/// Runs statements in a new schema at the write endpoint, and counts the lines with `text` in the output of each.
async fn assert_warnings(cluster: &Cluster, schema: &str, text: &str, cases: &[(usize, &str)]) {
    let endpoint = cluster.write_endpoint();
    endpoint.sql(&format!("create schema {schema}")).await;
    let mut mismatches = Vec::new();
    for (expected, sql) in cases {
        let output = psql(&endpoint, &format!("set search_path = {schema}; {sql}"));
        if output.matches(text).count() != *expected {
            mismatches.push(format!("{sql}: {output}"));
        }
    }
    endpoint.sql(&format!("drop schema {schema} cascade")).await;
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn types_with_an_inexact_text_form_cause_a_warning() {
    let cases = [
        (
            0,
            "create type mood as enum ('a'); create domain page as xml; create type pair as (a int, q tsquery[])",
        ),
        (0, "create table exact (id int primary key, m mood, v tsvector, t text)"),
        (2, "create table plain (id int primary key, x xml, q tsquery)"),
        (0, "alter table plain alter x set not null, add n int"),
        (1, "alter table plain add p page[]"),
        (1, "alter table exact alter t type xml using t::xml"),
        (1, "create table nested (p pair) partition by list ((1 + (p).a))"),
        (0, "create table part partition of nested default"),
        (1, "create table copied as select x from plain"),
        (1, "create materialized view viewed as select q from plain"),
        (0, "create view listed as select x from plain; create temporary table scratch (x xml)"),
        (0, "create unlogged table unlogged (x xml)"),
        (1, "alter table unlogged set logged"),
        (0, "create type unused as (a int); alter type unused add attribute x xml"),
        (1, "alter type pair add attribute x xml"),
        (1, "create extension seg; create table measured (s seg)"),
        (0, "create function parse(text) returns mood return 'a'::mood"),
        (0, "create cast (text as mood) with function parse"),
        (0, "create cast (varchar as mood) with function parse"),
        (0, "create function padded(char) returns mood return 'a'::mood"),
        (1, "create cast (char as mood) with function padded"),
    ];
    assert_warnings(&*shared().await, "inexact", "can differ on other nodes", &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_results_of_a_users_function_cause_a_warning() {
    let cases = [
        (0, "create function hidden() returns int return pg_backend_pid()"),
        (0, "create function f(int) returns int immutable return $1 + hidden()"),
        (1, "create table t (id int primary key, v int generated always as (f(id)) stored)"),
        (1, "alter table t add w int generated always as (f(id)) stored"),
        (
            0,
            "alter table t add builtin int generated always as (abs(id)) stored, add check (f(id) > 0)",
        ),
        (1, "create index on t (f(id))"),
        (1, "create table excluded (id int, exclude (f(id) with =))"),
        (0, "create index on t (abs(id)) where id > 0"),
        (0, "create extension isn; create table book (i isbn); create index on book (is_valid(i))"),
        (
            0,
            "create unlogged table u (id int, v int generated always as (f(id)) stored); create index on u (f(id))",
        ),
        (2, "alter table u set logged"),
        (
            0,
            "create extension hstore; create table tagged (h hstore); create index on tagged ((h -> 'a'))",
        ),
        (0, "create extension tcn; alter extension tcn add function f(int)"),
        (1, "create index on t (f(id + 1))"),
    ];
    assert_warnings(&*shared().await, "unverified", "every node evaluates separately", &cases)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_each_node_can_compute_itself_causes_a_warning() {
    let cases = [
        (
            0,
            "create domain code as int not null; create materialized view plain as select 1::code, array[1]",
        ),
        (0, "refresh materialized view plain"),
        (1, "revoke select on plain from current_user; refresh materialized view plain"),
        (1, "create materialized view named as select 'pg_class'::regclass::oid, null::regclass[]"),
        (1, "create materialized view nested as select array[1::code]"),
    ];
    assert_warnings(&*shared().await, "recomputed", "can differ on other nodes", &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_explain_has_created_has_the_same_rows_on_all_nodes() {
    let cluster = shared().await;
    let view = "explain analyze create materialized view explained_random as select random()";
    cluster.node(1).sql(view).await;
    cluster.all_show_as(1, "table explained_random").await;
    cluster.node(1).sql("drop materialized view explained_random").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn values_that_an_earlier_release_computes_itself_cause_a_warning() {
    let cluster = crate::cluster(3).await;
    failover::make_primary(&cluster, 1).await;
    // The agent's own report is replaced by that of a rolling upgrade.
    let upgrading = "set session_replication_role = replica;
        create function pin() returns trigger language plpgsql
            as 'begin new.are_agents_updated := false; return new; end';
        create trigger pin before insert or update on synapsedb.shard_map for each row execute function pin();
        alter table synapsedb.shard_map enable always trigger pin;
        update synapsedb.shard_map set are_agents_updated = false";
    let view = "create materialized view v as select random()";
    assert_warnings(&cluster, "upgraded", "until it runs release", &[(0, view)]).await;
    cluster.node(1).agent_server().sql(upgrading).await;
    let cases = [
        (1, view),
        (0, "create table t (id int primary key); create table keyless (v int)"),
        (0, "insert into t values (1); insert into keyless values (1)"),
        (0, "alter table t add r float8 default random()"),
        (1, "alter table keyless alter v type float8 using random()"),
        (0, "create function f(int) returns int immutable return $1"),
        (1, "alter table t add g int generated always as (f(id)) stored"),
    ];
    assert_warnings(&cluster, "upgrading", "until it runs release", &cases).await;
}
