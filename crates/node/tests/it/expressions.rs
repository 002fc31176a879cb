//! The expressions that peers evaluate again have the results that they had for the writer.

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
    patterns_are_independent_of_the_session(&cluster).await;
    settings_grant_no_privilege(&cluster).await;
    retry_uses_the_settings(&cluster).await;
}

async fn barriers_recompute_nothing(cluster: &Cluster) {
    let update = "begin; set local session_replication_role = replica;
        do $$ begin perform synapsedb.raise_barrier('test', 'fast', 'invoice', 0); end $$;
        update fast.invoice set note = 'late' where id = 6 returning total; rollback";
    assert_eq!(cluster.node(2).agent_server().rows(update).await, ["119"]);
}

/// A pattern with a backslash recognizes the roles that must not be replicated.
async fn patterns_are_independent_of_the_session(cluster: &Cluster) {
    let shared = "begin; set local standard_conforming_strings = off; create role synapsedb_rls_1_1 bypassrls;
        select count(*) from synapsedb.globals_now() where name ~ 'rls'; rollback";
    assert_eq!(cluster.node(2).agent_server().rows(shared).await, ["0"]);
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
