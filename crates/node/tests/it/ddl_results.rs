//! Extension scripts, imports and refreshes have the origin's result on every node.

use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::privileges::admin;
use crate::{NOTICED, unverified_cluster};

/// The tests cannot install files into the server. Instead, this trigger adds statements to the update script of
/// `cube`, on every node.
const SCRIPT: &str = "
    create extension cube version '1.4';
    create table rule (name text primary key, keep int); insert into rule values ('events', 2);
    alter extension cube add table rule;
    create table log (n float8); create table cache (n int); insert into cache values (1);
    create table idle (n int); create table stamped as select 1 as n; create table untouched (n int);
    create table parent (id int primary key); create table child (id int references parent on delete cascade, n int);
    insert into parent values (1); insert into child values (1);
    create table widened as select 1 as n;
    create materialized view drawn as select random();
    create function script() returns event_trigger language plpgsql set search_path = public as $$ begin
        if exists (select from pg_event_trigger_ddl_commands() where in_extension) and to_regclass('seed') is null then
            create table seed as select random();
            truncate seed; insert into seed values (random());
            update rule set keep = keep * 24; alter table rule add unit text;
            insert into rule values ('all', 1, 'week');
            perform lo_create(0) where current_setting('test.large_object', true) = 'on';
            insert into log values (random()); truncate cache; update idle set n = n + 1;
            delete from parent; alter table child alter n set not null;
            alter table widened add a int default 0, add b varchar(3) default 'x', add c bool default false;
            alter table stamped add at timestamptz default now();
            refresh materialized view drawn; grant select on seed to public;
        end if;
    end $$;
    create event trigger script on ddl_command_end when tag in ('CREATE FUNCTION') execute function script();
    alter event trigger script enable always;
    grant all on all tables in schema public to public";
const UPDATE: &str = "alter extension cube update to '1.5'";
const QUARANTINE: &str = "select reason from synapsedb.quarantine";

async fn cluster_with_script() -> Cluster {
    let cluster = unverified_cluster(2).await;
    admin(cluster.node(1)).sql(SCRIPT).await;
    cluster
        .all_show("select evtenabled from pg_event_trigger where evtname = 'script'", &["A"])
        .await;
    cluster
}

async fn assert_script_ran_once(cluster: &Cluster) {
    cluster.all_show("table rule order by 1", &["all|1|week", "events|48|"]).await;
    for table in ["seed", "log", "cache", "idle", "stamped", "drawn", "untouched"] {
        cluster.all_show_as(1, &format!("table {table} order by 1")).await;
    }
    cluster
        .all_show("select distinct tgenabled from pg_trigger where tgconstrrelid <> 0", &["O"])
        .await;
    cluster.all_show(QUARANTINE, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn extension_script_takes_effect_once_despite_concurrent_writers() {
    let cluster = cluster_with_script().await;
    let (node, server) = (cluster.node(1), admin(cluster.node(1)));
    let stale = format!("begin isolation level repeatable read; {UPDATE}");
    assert_eq!(server.sqlstate(&stale).await, "0A000");
    let large_object = format!("set local test.large_object = on; {UPDATE}");
    assert_eq!(server.sqlstate(&large_object).await, "0A000");
    server
        .sql(&format!(
            "begin; savepoint s; {UPDATE}; rollback to s; insert into untouched values (1); commit"
        ))
        .await;
    cluster.all_show("table untouched", &["1"]).await;
    let version = "select concat(u.xmin, ' ', w.xmin) from untouched u join widened w using (n)";
    let original = cluster.node(2).value(version).await;

    let (local, remote) = (node.session().await, cluster.node(2).session().await);
    local.rows("begin; insert into log values (2); insert into idle values (1)").await.unwrap();
    remote.rows("begin; insert into log values (3)").await.unwrap();
    let update = format!("insert into untouched values (2); {UPDATE}; insert into log values (4)");
    let commit = async {
        for (writer, lock) in [
            (&remote, "classid = 1398361601 and objid = 'log'::regclass"),
            (&local, "relation = 'log'::regclass and not granted"),
        ] {
            let waits = format!("select count(*) from pg_locks where {lock}");
            eventually("the update waits", NOTICED, async || node.shows(&waits, &["1"]).await)
                .await;
            writer.rows("commit").await.unwrap();
        }
    };
    tokio::join!(server.sql(&update), commit);
    assert_script_ran_once(&cluster).await;
    cluster.all_show("select count(*), (table idle) from log", &["4|1"]).await;
    assert_eq!(cluster.node(2).value(version).await, original, "the table was copied needlessly");
}

#[tokio::test(flavor = "multi_thread")]
async fn quarantined_extension_script_takes_effect_once_when_retried() {
    let cluster = cluster_with_script().await;
    let peer = cluster.node(2);
    only_here(peer, "alter table public.rule add constraint small check (keep < 10)").await;
    admin(cluster.node(1)).sql(&format!("{UPDATE}; insert into untouched values (1)")).await;
    cluster.all_show("table untouched", &["1"]).await;
    assert_eq!(peer.rows("table rule").await, ["events|2"]);
    only_here(peer, "alter table public.rule drop constraint small").await;
    cluster.command(&["repl", "retry", "--all"]);
    assert_script_ran_once(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_is_replicated_to_a_node_that_cannot_use_the_foreign_server() {
    let cluster = unverified_cluster(2).await;
    let server = admin(cluster.node(1));
    let (port, user, password) = (server.value("show port").await, &server.user, &server.password);
    let objects = format!(
        r#"create extension postgres_fdw; create schema source; create schema imported; create type mood as enum ('ok');
        create table source."It'em" (id int primary key, "a b" varchar(9) collate "C" default 'it''s', m mood[],
            twice int generated always as (id * 2) stored);
        create table source.empty (); create table source.omitted ();
        create server "Far" foreign data wrapper postgres_fdw
            options (host '127.0.0.1', port '{port}', dbname 'synapsedb');
        create user mapping for public server "Far" options (user '{user}', password '{password}')"#
    );
    server.sql(&objects).await;
    cluster.all_show("select count(*) from pg_user_mappings", &["1"]).await;
    only_here(cluster.node(2), r#"alter server "Far" options (set dbname 'missing')"#).await;
    let import = r#"import foreign schema source except (omitted) from server "Far" into imported
        options (import_default 'true')"#;
    server.sql(import).await;
    cluster.all_show("select count(*) from pg_foreign_table", &["2"]).await;
    let definitions = "select ftoptions, attname, format_type(atttypid, atttypmod), attcollation,
            attnotnull, attgenerated, attfdwoptions, pg_get_expr(adbin, adrelid)
        from pg_foreign_table join pg_attribute on attrelid = ftrelid
        left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum) order by 1, attnum";
    cluster.all_show_as(1, definitions).await;
    cluster.all_show(QUARANTINE, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn view_rows_match_the_origin_and_a_failed_refresh_is_a_gap_only_for_an_unpopulated_view() {
    let cluster = unverified_cluster(3).await;
    crate::failover::make_primary(&cluster, 1).await;
    let (endpoint, peer) = (cluster.write_endpoint(), cluster.node(2));
    let objects = "create table line (id int primary key, quantity int); create table step (n int primary key);
        insert into line select generate_series(1, 1500), 4;
        create materialized view price as select id, 100 / quantity as unit, repeat('x', 1000) from line";
    endpoint.sql(objects).await;
    let session = endpoint.session().await;
    let refresh_beside = async |step: u8, sends_rows: bool, write: &str| {
        let refresh = format!(
            "begin; set local synapsedb.send_view_rows = {sends_rows}; refresh materialized view price"
        );
        session.rows(&refresh).await.unwrap();
        endpoint.sql(write).await;
        session.rows(&format!("insert into step values ({step}); commit")).await.unwrap();
        cluster.all_show("select max(n) from step", &[&step.to_string()]).await;
    };
    refresh_beside(1, true, "insert into line values (0, 4)").await;
    cluster.all_show("select count(*) from price", &["1500"]).await;

    refresh_beside(2, false, "update line set quantity = 0 where id = 0").await;
    assert_eq!(
        peer.agent_server().rows("select sqlstate, is_gap from synapsedb.quarantine").await,
        ["22012|f"]
    );
    endpoint
        .sql("update line set quantity = 1 where id = 0; refresh materialized view price")
        .await;
    cluster.all_show("select count(*) from price", &["1501"]).await;
    cluster.all_show(QUARANTINE, &[]).await;

    // A view without previous rows cannot be read.
    endpoint.sql("refresh materialized view price with no data").await;
    refresh_beside(3, false, "update line set quantity = 0 where id = 0").await;
    assert_eq!(peer.agent_server().rows("select is_gap from synapsedb.quarantine").await, ["t"]);
}
