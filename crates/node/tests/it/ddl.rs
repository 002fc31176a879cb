//! DDL typed on any node reaches all of them, in order with the rows.

use synapsedb_dev::eventually;

use crate::{NOTICED, cluster, shared};

/// A statement, and a query that shows 1 once the statement has arrived.
const KINDS: &[(&str, &str)] = &[
    ("create schema ddl_kinds", "select count(*) from pg_namespace where nspname = 'ddl_kinds'"),
    (
        "create table ddl_kinds.t (id int primary key, v text)",
        "select count(*) from pg_class where relname = 't' and relnamespace = to_regnamespace('ddl_kinds')",
    ),
    (
        "create index t_v on ddl_kinds.t (lower(v)) where v is not null",
        "select count(*) from pg_class where relname = 't_v'",
    ),
    (
        "create unique index concurrently t_u on ddl_kinds.t (v)",
        "select count(*) from pg_index where indexrelid = to_regclass('ddl_kinds.t_u') and indisvalid",
    ),
    (
        "create view ddl_kinds.view as select v from ddl_kinds.t",
        "select count(*) from pg_views where viewname = 'view'",
    ),
    (
        "create materialized view ddl_kinds.mat as select count(*) from ddl_kinds.t",
        "select count(*) from pg_matviews where matviewname = 'mat'",
    ),
    (
        "create function ddl_kinds.f(a int) returns int language sql as 'select a + 1'",
        "select count(*) from pg_proc where proname = 'f' and pronamespace = to_regnamespace('ddl_kinds')",
    ),
    (
        "create procedure ddl_kinds.p() language plpgsql as $$ begin null; end $$",
        "select count(*) from pg_proc where proname = 'p' and prokind = 'p'",
    ),
    (
        "create type ddl_kinds.pair as (a int, b int)",
        "select count(*) from pg_type where typname = 'pair'",
    ),
    (
        "create domain ddl_kinds.short as varchar(5)",
        "select count(*) from pg_type where typname = 'short'",
    ),
    (
        "comment on table ddl_kinds.t is 'it''s a comment'",
        "select count(*) from pg_description where description = 'it''s a comment'",
    ),
    (
        "create table ddl_kinds.copied as select 1 as id, 'x' as v",
        "select count(*) from pg_class where relname = 'copied'",
    ),
    (
        "create table ddl_kinds.parts (id int, at date, primary key (id, at)) partition by range (at)",
        "select count(*) from pg_partitioned_table where partrelid = to_regclass('ddl_kinds.parts')",
    ),
    (
        "create table ddl_kinds.parts_2024 partition of ddl_kinds.parts
             for values from ('2024-01-01') to ('2025-01-01')",
        "select count(*) from pg_inherits where inhparent = to_regclass('ddl_kinds.parts')",
    ),
];

/// A client's query string, and a query that returns the expected result on every node once the string is replicated.
const TEXTS: &[(&str, &str, &str)] = &[
    (
        "create table text_a (id int primary key, at date);
         create function text_f() returns void language plpgsql as $$ begin
             execute 'create index text_at on text_a (at); create index text_id on text_a (id);'; end $$;
         select text_f()",
        "select count(*) from pg_indexes where tablename = 'text_a'",
        "3",
    ),
    (
        "create table text_b (id int primary key);
         grant connect on database synapsedb to pg_monitor; grant select on text_b to pg_monitor;
         comment on database synapsedb is 'shop'; comment on table text_b is 'one row per sale'",
        "select has_table_privilege('pg_monitor', 'text_b', 'select'), obj_description('text_b'::regclass)",
        "t|one row per sale",
    ),
    (
        "begin; create table text_undone (id int primary key); rollback;
         create table text_c (id int primary key)",
        "select to_regclass('text_c') is not null, to_regclass('text_undone') is null",
        "t|t",
    ),
    (
        "create temp table text_mine (id int primary key, v int default 7 check (v > 3), unique (v));
         create table text_like (like text_mine including all);
         create table text_gone (id int primary key); drop table text_mine, text_gone;
         insert into text_like (id) values (1)",
        "select v, to_regclass('text_gone') is null, (select count(*) from pg_index
             where indrelid = 'text_like'::regclass) from text_like",
        "7|t|2",
    ),
    (
        "create extension hstore; create table text_d (id int primary key, h hstore);
         create function text_g() returns int language sql as 'select 1'",
        "select count(*) from pg_proc where proname = 'text_g' and to_regclass('text_d') is not null",
        "1",
    ),
    (
        "create function text_h() returns void language sql as
             'create table text_e (id int primary key); create table text_i (id int primary key)';
         select text_h()",
        "select to_regclass('text_e') is not null, to_regclass('text_i') is not null",
        "t|t",
    ),
    (
        "create unlogged table text_j as select 1 as id",
        "select relpersistence from pg_class where relname = 'text_j'",
        "u",
    ),
    (
        "create materialized view text_k as select count(*) as c from text_b;
         create unique index on text_k (c); insert into text_b values (1);
         refresh materialized view concurrently text_k",
        "select c from text_k",
        "1",
    ),
    (
        "create table text_l (id int primary key); create publication text_p for table text_l",
        "select count(*) from pg_publication_tables where pubname = 'text_p'",
        "1",
    ),
];

#[tokio::test(flavor = "multi_thread")]
async fn every_statement_of_a_multi_statement_query_is_replicated() {
    let cluster = shared().await;
    for (number, (text, look, right)) in TEXTS.iter().enumerate() {
        cluster.node(number as u16 % 3 + 1).sql(text).await;
        cluster.all_show(look, &[right]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_in_one_long_query_string_is_replicated() {
    let cluster = shared().await;
    let (body, many) = ("x".repeat(1_100_000), 60);
    let tables = (0..many).map(|table| format!("create table long_{table} (id int primary key);"));
    let tables: String = tables.collect();
    cluster
        .node(1)
        .sql(&format!(
            "create table long_text (id int primary key, body text);
             insert into long_text values (1, '{body}'); {tables}"
        ))
        .await;
    cluster.all_show("select length(body) from long_text", &["1100000"]).await;
    let look = "select count(*) from pg_class where relname ~ '^long_\\d+$'";
    cluster.all_show(look, &[&many.to_string()]).await;
}

/// Some drivers, such as Java's, set the time zone of every session.
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_has_the_same_meaning_on_every_node() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "set timezone = 'Europe/Berlin'; set datestyle = 'sql, dmy';
             create table meant (at timestamptz primary key, day date default '02/01/2026') partition by range (at);
             create table meant_july partition of meant for values from ('01/07/2026') to ('01/08/2026');
             insert into meant (at) values ('01/07/2026 00:30');
             create table meant_visits (id int primary key, at timestamp);
             insert into meant_visits values (1, '01/07/2026 12:00');
             alter table meant_visits alter column at type timestamptz",
        )
        .await;
    cluster
        .all_show(
            "select m.at at time zone 'UTC', m.day, v.at at time zone 'UTC' from meant m, meant_visits v",
            &["2026-06-30 22:30:00|2026-01-02|2026-07-01 10:00:00"],
        )
        .await;
    // Values that a statement has computed are not computed again.
    cluster
        .node(3)
        .sql(
            "alter table meant_visits add column made timestamptz not null default now();
             create table meant_past partition of meant for values from (minvalue) to (least(now(), '2026-06-01'))",
        )
        .await;
    cluster.all_show_as(3, "select made from meant_visits").await;
    let bound = "select pg_get_expr(relpartbound, oid) from pg_class where relname = 'meant_past'";
    cluster.all_show_as(3, bound).await;
    cluster.node(2).sql("insert into meant_visits (id) values (2)").await;
    cluster.all_show("select count(distinct made) from meant_visits", &["2"]).await;
    cluster.node(2).sql("insert into meant (at) values ('2026-07-02 00:30+00')").await;
    cluster.all_show("select distinct day from meant", &["2026-01-02"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_created_altered_renamed_and_dropped_on_all_nodes() {
    let cluster = shared().await;
    cluster.node(1).sql("create table changed (id int primary key, a text)").await;
    cluster.node(1).sql("insert into changed values (1, 'one')").await;
    cluster.all_show("select a from changed", &["one"]).await;
    cluster
        .node(2)
        .sql("alter table changed add column b int not null default 7, add column c text")
        .await;
    cluster.all_show("select a, b, c from changed", &["one|7|"]).await;
    cluster.node(3).sql("insert into changed values (2, 'two', 8, 'c')").await;
    cluster.all_show("select count(*) from changed", &["2"]).await;
    cluster
        .node(1)
        .sql("alter table changed rename column a to letters; alter table changed drop column c")
        .await;
    cluster.all_show("select letters, b from changed order by id", &["one|7", "two|8"]).await;
    cluster.node(2).sql("alter table changed alter column b type text using b::text || '!'").await;
    cluster.all_show("select b from changed order by id", &["7!", "8!"]).await;
    cluster.node(3).sql("alter table changed rename to changed_again").await;
    cluster.all_show("select count(*) from changed_again", &["2"]).await;
    cluster.node(1).sql("insert into changed_again values (3, 'three', '9!')").await;
    cluster.all_show("select count(*) from changed_again", &["3"]).await;
    cluster.node(2).sql("drop table changed_again").await;
    cluster.all_show("select to_regclass('changed_again') is null", &["t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_object_is_replicated() {
    let cluster = shared().await;
    for (number, (statement, look)) in KINDS.iter().enumerate() {
        let node = cluster.node(number as u16 % 3 + 1);
        node.sql(statement).await;
        cluster.all_show(look, &["1"]).await;
    }
    cluster.all_show("select id, v from ddl_kinds.copied", &["1|x"]).await;
    cluster.node(2).sql("insert into ddl_kinds.parts values (1, '2024-05-05')").await;
    cluster.all_show("select id, at from ddl_kinds.parts_2024", &["1|2024-05-05"]).await;
    cluster.node(3).sql("drop schema ddl_kinds cascade").await;
    cluster.all_show("select count(*) from pg_namespace where nspname = 'ddl_kinds'", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_and_rows_of_one_transaction_are_replicated_together() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "begin;
             create table together (id int primary key, v text);
             insert into together values (1, 'before');
             alter table together add column w text default 'w';
             insert into together values (2, 'after', 'x');
             commit",
        )
        .await;
    cluster
        .all_show("select id, v, w from together order by id", &["1|before|w", "2|after|x"])
        .await;
    cluster.node(2).sql("begin; create table never (id int primary key); insert into never values (1); rollback").await;
    cluster.node(2).sql("insert into together values (3, 'later', 'y')").await;
    cluster.all_show("select count(*) from together", &["3"]).await;
    cluster.all_show("select to_regclass('never') is null", &["t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_tables_are_not_replicated() {
    let cluster = shared().await;
    let session = cluster.node(1).session().await;
    session
        .batch_execute("create temp table passing (id int); insert into passing values (1)")
        .await
        .unwrap();
    cluster.node(1).sql("create table after_passing (id int primary key)").await;
    cluster
        .all_show(
            "select to_regclass('after_passing') is not null, to_regclass('passing') is null",
            &["t|t"],
        )
        .await;
    assert_eq!(session.rows("select id from passing").await.unwrap(), ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_uses_the_search_path_of_the_session() {
    let cluster = shared().await;
    cluster.node(1).sql("create schema elsewhere").await;
    cluster
        .node(1)
        .sql(
            "set search_path = elsewhere;
             create table placed (id int primary key);
             insert into placed values (1)",
        )
        .await;
    cluster.all_show("select id from elsewhere.placed", &["1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_is_replicated_to_a_node_that_was_down() {
    let cluster = cluster(3).await;
    cluster.node(3).stop();
    cluster.node(1).sql("create table while_away (id int primary key, v text)").await;
    cluster.node(2).server().shows("select 1", &["1"]).await.unwrap();
    cluster
        .node(1)
        .sql(
            "insert into while_away values (1, 'a');
             alter table while_away add column w int;
             insert into while_away values (2, 'b', 3)",
        )
        .await;
    cluster.node(3).start();
    cluster.wait_ready().await;
    cluster.all_show("select id, v, w from while_away order by id", &["1|a|", "2|b|3"]).await;
    cluster.assert_equal_rows().await;
}

/// The call that records a statement in the stream.
const RECORD: &str = "synapsedb.record_ddl('CREATE TABLE', 'synapsedb_agent', 'public')";

/// A client that could forge a DDL message would be superuser on every other node.
#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_forge_ddl_messages() {
    let cluster = shared().await;
    let forged = r#"{"tag":"CREATE TABLE","query":"create table forged (i int)","ordinal":1,"whole":true,
        "creates":null,"role":"synapsedb_agent","search_path":"public"}"#;
    let server = cluster.node(1).server();
    for (attempt, sqlstate) in [
        (format!("select {RECORD}"), "P0001"),
        (format!("do $$ begin perform {RECORD}; end $$"), "P0001"),
        ("select synapsedb.hand_ddl('CREATE TABLE', 'public')".to_owned(), "P0001"),
        (format!("insert into synapsedb.ddl (payload) values ('{forged}')"), "42501"),
        (
            "select synapsedb.run_ddl('synapsedb_agent', 'public', 'select 1', null)".to_owned(),
            "42501",
        ),
        ("create function synapsedb.hand_ddl(int) returns int return 1".to_owned(), "42501"),
    ] {
        assert_eq!(server.sqlstate(&attempt).await, sqlstate, "{attempt}");
    }
    // Any role can emit messages, and they have no effect.
    let message = "select pg_logical_emit_message(true, 'synapsedb.ddl', $1)";
    cluster.node(1).sql(&message.replace("$1", &format!("'{forged}'"))).await;
    // A name that only resembles the trigger's is quoted where the caller is reported.
    cluster
        .node(1)
        .sql(&format!(
            "create function \"synapsedb.hand_ddl\"() returns text language plpgsql as
             $f$ declare b boolean; begin b := {RECORD}; return 'done'; end $f$"
        ))
        .await;
    assert_eq!(server.sqlstate("select \"synapsedb.hand_ddl\"()").await, "P0001");
    cluster.node(1).sql("create table after_the_forgery (i int primary key)").await;
    cluster.all_show("select count(*) from after_the_forgery", &["0"]).await;
    cluster.all_show("select to_regclass('public.forged') is null", &["t"]).await;
}

/// Every node has the rows in a different order, and would number them differently.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_column_has_the_same_values_on_every_node() {
    let cluster = shared().await;
    cluster.node(1).sql("create table valued (what text, is_old boolean)").await;
    cluster.all_show("select count(*) from valued", &["0"]).await;
    let mut writers = tokio::task::JoinSet::new();
    for node in cluster.nodes() {
        let (server, number) = (node.server().clone(), node.number());
        writers.spawn(async move {
            for row in 0..20 {
                server
                    .sql(&format!("insert into valued values ('{number} {}', true)", row / 2))
                    .await;
            }
        });
    }
    while let Some(ended) = writers.join_next().await {
        ended.unwrap();
    }
    cluster.all_show("select count(*) from valued", &["60"]).await;
    cluster.node(2).sql("alter table valued add column id bigserial primary key").await;
    cluster.all_show("select max(id) from valued", &["60"]).await;
    let luck = "alter table valued add luck float8 default random(), add at timestamptz default clock_timestamp()";
    cluster.node(3).sql(luck).await;
    let all =
        "select md5(string_agg(v::text, ' ' order by id)) from valued v where luck is not null";
    cluster.all_show_as(3, all).await;
    cluster.node(1).sql("delete from valued where id = 30").await;
    cluster
        .all_show("select count(*), count(distinct id), max(id) from valued", &["59|59|60"])
        .await;
    cluster.all_show_as(1, all).await;
    cluster.node(1).sql("insert into valued (what) values ('new')").await;
    cluster.all_show("select count(*) from valued", &["60"]).await;
}

/// REINDEX, for which PostgreSQL fires no trigger, repairs the index that CREATE INDEX CONCURRENTLY has left.
#[tokio::test(flavor = "multi_thread")]
async fn an_index_whose_build_failed_is_replicated_once_it_is_rebuilt() {
    let cluster = shared().await;
    let node = cluster.node(2);
    node.sql(
        "create table mended (id int primary key, v int); insert into mended values (1, 5), (2, 5)",
    )
    .await;
    cluster.all_show("select count(*) from mended", &["2"]).await;
    let build = "create unique index concurrently mended_v on mended (v)";
    assert!(node.server().try_rows(build).await.is_err(), "two rows are equal");
    let noted = "select count(*) from synapsedb.invalid_index where name = 'public.mended_v'";
    let agent = node.agent_server();
    eventually("it is noted", NOTICED, async || agent.shows(noted, &["1"]).await).await;
    node.sql("delete from mended where id = 2").await;
    node.sql("reindex index concurrently mended_v").await;
    let valid = "select indisunique and indisvalid from pg_index where indexrelid = to_regclass('mended_v')";
    cluster.all_show(valid, &["t"]).await;
    let twice = cluster.node(3).server().try_rows("insert into mended values (3, 5)").await;
    assert!(format!("{:#}", twice.unwrap_err()).contains("mended_v"));
}

/// A row that is in flight when a column changes keeps its values.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_written_concurrently_with_alter_table_keeps_its_values() {
    let cluster = cluster(3).await;
    let [here, there] = [1, 2].map(|number| cluster.node(number));
    here.sql(
        "create table unseen (id int primary key, v text); insert into unseen values (1, 'one')",
    )
    .await;
    cluster.all_show("select count(*) from unseen", &["1"]).await;
    here.pause_idle_agent().await;
    there.sql("insert into unseen values (2, 'two')").await;
    let alter = "alter table unseen alter column v type varchar(40), add column luck float8 default random()";
    here.sql(alter).await;
    here.resume();
    let rows = "select id, v, luck is not null from unseen order by id";
    cluster.all_show(rows, &["1|one|t", "2|two|t"]).await;
    there.sql("update unseen set v = 'zwei' where id = 2").await;
    cluster.all_show("select v from unseen where id = 2", &["zwei"]).await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_follow_their_tables_when_schemas_swap_names() {
    let cluster = cluster(2).await;
    let (one, two) = (cluster.node(1), cluster.node(2));
    let setup = "create schema live; create table live.t (id int primary key); insert into live.t values (1);
        create schema stage; create table stage.t (id int primary key)";
    one.sql(setup).await;
    cluster.all_show("table live.t", &["1"]).await;
    two.sql("insert into live.t values (2)").await;
    cluster.all_show("select count(*) from live.t", &["2"]).await;

    // A transaction that has written under the old name commits before the rename.
    let writer = one.session().await;
    writer.rows("begin; insert into live.t values (3)").await.unwrap();
    let commit = async {
        let waits =
            "select count(*) from pg_locks where relation = 'live.t'::regclass and not granted";
        eventually("the rename waits", NOTICED, async || one.shows(waits, &["1"]).await).await;
        writer.rows("commit").await.unwrap();
    };
    tokio::join!(
        one.sql("alter schema live rename to old; alter schema stage rename to live"),
        commit
    );
    cluster.all_show("select count(*) from old.t", &["3"]).await;
    one.sql("insert into old.t values (4)").await;
    two.sql("insert into old.t values (5); insert into live.t values (6)").await;
    cluster.all_show("select (select sum(id) from old.t), sum(id) from live.t", &["15|6"]).await;
}
