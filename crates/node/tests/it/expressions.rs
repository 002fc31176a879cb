//! Expressions that peers re-evaluate return the same results as on the node that wrote the row.

use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::{NOTICED, unverified_cluster};

async fn assert_replicated(cluster: &Cluster, table: &str) {
    cluster.all_show_as(1, &format!("select t::text from {table} t order by 1")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expressions_see_the_settings_of_the_writer() {
    let cluster = unverified_cluster(2).await;
    // A change of a table with a deferrable key makes its transaction take the slow path.
    cluster.node(1).sql("create table detour (id serial primary key deferrable)").await;
    for (schema, detour) in [("fast", ""), ("slow", "insert into public.detour default values;")] {
        let session = cluster.write_endpoint().session().await;
        session.rows(&format!("create schema {schema}; set search_path = {schema}")).await.unwrap();
        let script = include_str!("expressions.sql").replace("util", &format!("{schema}_util"));
        for sql in script.split("\n\n") {
            session.rows(&format!("begin; {detour} {sql} commit")).await.unwrap();
        }
        cluster.all_show(&format!("select logins from {schema}.account"), &["1"]).await;
        cluster.all_show("select reason from synapsedb.quarantine", &[]).await;
        let tables = "daily named labeled parted child invoice keyless_invoice job
            numbered keyless_numbered ticket counted swapped";
        for table in tables.split_whitespace() {
            assert_replicated(&cluster, &format!("{schema}.{table}")).await;
        }
        let recomputed = format!("select id from {schema}.invoice where total = 121 order by id");
        cluster.all_show(&recomputed, &["1", "3", "4"]).await;
    }
    let checks =
        "select pg_get_constraintdef(oid) from pg_constraint where contype = 'c' order by 1";
    cluster.all_show_as(1, checks).await;
    cluster.all_show_as(1, "select count(*) from pg_attribute where attidentity = 'a'").await;
    cluster
        .all_show("select tgname from pg_trigger where tgrelid = 'fast.plain'::regclass", &[])
        .await;
    barriers_recompute_nothing(&cluster).await;
    updates_by_a_unique_index_change_all_columns(&cluster).await;
    merge_into_a_parent_computes_generated_columns(&cluster).await;
    set_logged_uses_the_search_path_of_its_statement(&cluster).await;
    patterns_are_independent_of_the_session(&cluster).await;
    role_names_follow_the_snapshot(&cluster).await;
    settings_grant_no_privilege(&cluster).await;
    retry_uses_the_settings(&cluster).await;
}

/// Without the old row, the stream would not show which columns a trigger or an identity has changed.
async fn updates_by_a_unique_index_change_all_columns(cluster: &Cluster) {
    let setup = "create schema by_index; set local search_path = by_index;
        create function shown(int) returns text language plpgsql immutable as 'begin return to_timestamp($1); end';
        create function bump() returns trigger language plpgsql
            as 'begin new.n := nullif(new.n + 1, 3); return new; end';
        create table kept (k int not null unique, n int, note text, at text generated always as (shown(n)) stored);
        create table bumped (like kept including all);
        create trigger bump before update on bumped for each row execute function bump();
        create table numbered (k int not null unique, n int, note text, id int generated always as identity);
        create table renumbered (k int generated always as identity unique, n int, note text);
        alter table renumbered alter note set storage external;
        create table computed (n int, k int not null generated always as (2 * n) stored unique);
        alter table computed replica identity using index computed_k_key;
        insert into computed values (1), (2), (3); delete from computed where n = 3;
        create table parted (id int not null, k int not null) partition by range (id);
        create table part partition of parted (unique (k)) default;
        alter table part replica identity using index part_k_key; insert into parted values (1, 1);
        alter table parted add primary key (id); update parted set id = 2";
    cluster.node(1).sql(setup).await;
    cluster.all_show("select n from by_index.computed order by n", &["1", "2"]).await;
    cluster.all_show("table by_index.parted", &["2|1"]).await;
    for (table, last) in [
        ("kept", "k = 5"),
        ("bumped", "k = 5"),
        ("numbered", "id = default"),
        ("renumbered", "k = default"),
    ] {
        for sql in [
            "alter table by_index.# replica identity using index #_k_key",
            "insert into by_index.# (k, n, note) overriding system value values (100, 1, '')",
            "begin; set local timezone = 'Asia/Tokyo'; update by_index.# set note = repeat('x', 3000); commit",
            &format!("update by_index.# set {last}"),
        ] {
            cluster.node(1).sql(&sql.replace('#', table)).await;
            assert_replicated(cluster, &format!("by_index.{table}")).await;
        }
    }
}

/// The triggers of the child's check, which the parent gets too, expose a defect of PostgreSQL 15.
async fn merge_into_a_parent_computes_generated_columns(cluster: &Cluster) {
    let setup = "create schema merged; set local search_path = merged;
        create function same(int) returns int language plpgsql immutable as 'begin return $1; end';
        create table parent (id int primary key, gone int, n int, v varchar(3),
            copy text generated always as (v) stored);
        create table child (check (same(n) > 0)) inherits (parent); alter table parent drop gone;
        create function shout() returns trigger language plpgsql as 'begin new.v := upper(new.v); return new; end';
        create trigger zealous before insert on parent for each row execute function shout();
        alter table parent disable trigger all; alter table parent enable trigger all;
        insert into parent values (1, 1, 'a')";
    cluster.node(1).sql(setup).await;
    let merge = "merge into merged.parent using generate_series(1, 2) g on id = g
        when matched then update set n = 5 when not matched then insert values (g, 2, 'b')";
    cluster.node(1).sql(merge).await;
    cluster.all_show("table merged.parent order by id", &["1|5|A|A", "2|2|B|B"]).await;
}

async fn set_logged_uses_the_search_path_of_its_statement(cluster: &Cluster) {
    // Later versions build indexes with a fixed search path, and reject these definitions.
    let is_supported = "select current_setting('server_version_num')::int < 170000";
    if cluster.node(1).value(is_supported).await == "f" {
        return;
    }
    let setup = "create schema loaded; create schema helpers; set local search_path = loaded, helpers;
        create function helpers.successor(int) returns int immutable return $1 + 1;
        create function next(int) returns int language plpgsql immutable as 'begin return successor($1); end';
        create unlogged table indexed (n int); create index on indexed (next(n));
        create unlogged table computed (n int, m int generated always as (next(n)) stored unique);
        create index on computed (next(m)); insert into indexed values (1); insert into computed values (1);
        alter table indexed set logged; alter table computed set logged";
    cluster.node(1).sql(setup).await;
    cluster.all_show("select * from loaded.indexed, loaded.computed", &["1|1|2"]).await;
}

async fn barriers_recompute_nothing(cluster: &Cluster) {
    let update = "begin; set local session_replication_role = replica;
        do $$ begin perform synapsedb.raise_barrier('test', 'fast', 'invoice', 0); end $$;
        update fast.invoice set note = 'late' where id = 6 returning total; rollback";
    assert_eq!(cluster.node(2).agent_server().rows(update).await, ["119"]);
}

/// The pattern that matches unreplicated roles contains a backslash, so it must not depend on the session's settings.
async fn patterns_are_independent_of_the_session(cluster: &Cluster) {
    let shared = "begin; set local standard_conforming_strings = off; create role synapsedb_rls_1_1 bypassrls;
        select count(*) from synapsedb.globals_now() where name ~ 'rls'; rollback";
    assert_eq!(cluster.node(2).agent_server().rows(shared).await, ["0"]);
}

async fn role_names_follow_the_snapshot(cluster: &Cluster) {
    let admin = cluster.node(1).agent_server();
    admin.sql("create role brief in role pg_monitor; alter role brief set work_mem = 100").await;
    let named = "select count(*) from synapsedb.globals_now() where name ~ 'brief'";
    let scan = admin.session().await;
    scan.rows("begin isolation level repeatable read; select 1").await.unwrap();
    admin.sql("drop role brief").await;
    assert_eq!(scan.rows(named).await.unwrap(), ["3"]);
}

async fn settings_grant_no_privilege(cluster: &Cluster) {
    let setup = "create schema open; grant all on schema open to public;
        create function context(int) returns text language plpgsql immutable as $$ begin return concat_ws(' ',
            current_schemas(false), current_setting('allow_system_table_mods'), current_setting('TimeZone')); end $$;
        create table observed (id int primary key, seen text generated always as (context(id)) stored)";
    cluster.node(1).sql(setup).await;
    let forged = r#"{"schemas": ["open", "pg_temp", "fast"], "recomputed": [],
        "parameters": {"allow_system_table_mods": "on", "TimeZone": "nowhere"}}"#;
    let emit = format!("pg_logical_emit_message(true, 'synapsedb.settings', '{forged}')");
    cluster.node(1).sql(&format!("insert into observed select 1 from {emit}")).await;
    eventually("node 2 applies the row", NOTICED, async || {
        let seen = "select regexp_replace(seen, ',pg_temp_[0-9]+', '') from observed";
        cluster.node(2).shows(seen, &["{pg_catalog,fast} off UTC"]).await
    })
    .await;
}

async fn retry_uses_the_settings(cluster: &Cluster) {
    let peer = cluster.node(2);
    only_here(peer, "alter table fast.child add constraint closed check (false) not valid").await;
    cluster
        .node(1)
        .sql("set local timezone = 'Asia/Tokyo'; insert into fast.child values ('2025-01-01')")
        .await;
    eventually("node 2 quarantines the row", NOTICED, async || {
        peer.shows("select sqlstate from synapsedb.quarantine", &["23514"]).await
    })
    .await;
    only_here(peer, "alter table fast.child drop constraint closed").await;
    cluster.command(&["repl", "retry", "--all"]);
    assert_replicated(cluster, "fast.child").await;
}
