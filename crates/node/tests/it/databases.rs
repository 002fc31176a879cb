//! Every database replicates: its creation, changes and removal reach all nodes, and it keeps the guarantees of the
//! main database.

use std::process::Command;
use std::time::Instant;

use futures_util::future::try_join_all;
use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::{Postgres, programs};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::failover::{self, make_primary, router, says};
use crate::{NOTICED, drivers};

const SHOP: &str = include_str!("databases/shop.sql");
const ITEMS: &str = "select count(*) from item";
const NAMES: &str =
    "select datname from pg_database where oid >= 16384 and datname <> 'synapsedb' order by 1";

/// Three nodes with a write endpoint each, which suspend an idle database soon.
async fn cluster() -> Cluster {
    failover::cluster(|node| {
        node.configure("replication.database_idle_ms", 2_000);
        // Verification would resume the databases that a test expects to stay suspended.
        node.configure("replication.verify.background_interval_ms", 3_600_000);
        failover::tolerate_silence(node);
    })
    .await
}

/// Runs a program of PostgreSQL, which must succeed without a warning other than about the kind of a new object.
fn run(program: &str, server: &Server, arguments: &[&str]) {
    let output = Command::new(programs(None).unwrap().join(program))
        .env("PGPASSWORD", &server.password)
        .args(["-d", &server.url()])
        .args(arguments)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let is_expected = |line: &str| {
        line.contains("role") && line.contains("already exists")
            || line.contains("is unlogged")
            || line.contains("too few values")
            || line.contains("which every node evaluates separately")
            || !line.contains("WARNING") && !line.contains("ERROR")
    };
    assert!(output.status.success() && errors.lines().all(is_expected), "{arguments:?}: {errors}");
}

fn psql(server: &Server, sql: &str) {
    run("psql", server, &["-Xc", sql]);
}

/// The error of a statement, with its SQLSTATE.
fn failure(server: &Server, sql: &str) -> String {
    let output = Command::new(programs(None).unwrap().join("psql"))
        .env("PGPASSWORD", &server.password)
        .args(["-d", &server.url(), "-vVERBOSITY=verbose", "-Xc", sql])
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Creates the database `shop` with 100 items.
pub async fn create_shop(cluster: &Cluster) {
    psql(&cluster.write_endpoint(), "create database shop");
    psql(&cluster.write_endpoint().in_database("shop"), SHOP);
    all_show(cluster, "shop", ITEMS, &["100"]).await;
}

pub async fn all_show(cluster: &Cluster, database: &str, sql: &str, expected: &[&str]) {
    for node in cluster.nodes() {
        eventually(sql, NOTICED, async || {
            node.server().in_database(database).shows(sql, expected).await
        })
        .await;
    }
}

pub async fn await_state(node: &Node, name: &str, state: &str) {
    eventually(&format!("{name} is {state}"), NOTICED, async || {
        let body = node.http(HttpPort::Raft, "/databases").await;
        let is_found = body["databases"]
            .as_array()
            .unwrap()
            .iter()
            .any(|one| one["name"] == name && one["state"] == state);
        if is_found { Ok(()) } else { Err(body.to_string()) }
    })
    .await;
}

/// Every node can insert, and then all have the same definitions and rows.
pub async fn assert_replicates(cluster: &Cluster, database: &str, items: usize) {
    all_show(cluster, database, ITEMS, &[&items.to_string()]).await;
    for node in cluster.nodes() {
        node.server().in_database(database).sql("insert into item default values").await;
    }
    all_show(cluster, database, ITEMS, &[&(items + cluster.nodes().len()).to_string()]).await;
    all_show(cluster, database, "select reason from synapsedb.quarantine", &[]).await;
    cluster.command(&["verify", "--database", database]);
    cluster.command(&["schema", "diff", "--database", database]);
}

#[tokio::test(flavor = "multi_thread")]
async fn database_commands_reach_all_nodes() {
    let cluster = cluster().await;
    let (write, third) = (router(&cluster, 2), cluster.node(3).server());
    psql(&write, "create database shop");
    assert_eq!(third.in_database("shop").rows(NAMES).await, ["shop"]);
    let shop = write.in_database("shop");
    psql(&shop, SHOP);
    psql(&shop, "select synapsedb.set_policy('item', 'merge_columns')");
    assert_eq!(shop.value("show synchronous_commit").await, "on");
    cluster
        .node(1)
        .agent_server()
        .in_database("shop")
        .sql("create role clerk; grant select on note to clerk")
        .await;

    psql(
        &shop,
        "create table t as select 1 n; create materialized view stale as table t; update t set n = 2",
    );
    psql(&write, "create database copy template shop");
    all_show(&cluster, "copy", "table stale", &["1"]).await;
    assert_eq!(third.in_database("copy").sqlstate("insert into stale values (3)").await, "42809");
    write.in_database("copy").sql("refresh materialized view stale").await;
    all_show(&cluster, "copy", "table stale", &["2"]).await;
    says(&cluster, &["txn", "ls", "--database", "nope"], "synapsedb: node ").await;
    assert_eq!(third.in_database("copy").value("table total").await, "100");
    assert_replicates(&cluster, "copy", 100).await;

    // A refused command leaves replication running.
    let session = cluster.node(1).server().in_database("shop").session().await;
    assert_eq!(write.sqlstate("alter database shop rename to copy").await, "42P04");
    session.rows("insert into item default values").await.unwrap();
    all_show(&cluster, "shop", ITEMS, &["101"]).await;
    drop(session);

    let session = shop.session().await;
    session.rows("set synapsedb.commit_scope = 'all'").await.unwrap();
    session.rows("insert into item default values").await.unwrap();
    session.rows("analyze visit_all").await.unwrap();
    drop(session);
    all_show(
        &cluster,
        "shop",
        "select reltuples from pg_class where relname = 'visit_all'",
        &["1"],
    )
    .await;
    let file = cluster.data().join("001.sql");
    std::fs::write(&file, "alter table item add price int").unwrap();
    cluster.command(&["schema", "apply", file.to_str().unwrap(), "--database", "shop"]);

    await_state(cluster.node(1), "copy", "suspended").await;
    psql(&write, "alter database copy set work_mem = '7MB'");
    all_show(&cluster, "copy", "show work_mem", &["7MB"]).await;
    write.session().await.execute("alter database shop rename to store", &[]).await.unwrap();
    psql(&write, "drop database copy");
    assert_eq!(third.rows(NAMES).await, ["store"]);
    assert_eq!(third.in_database("store").value("select count(price) from item").await, "0");
    assert_replicates(&cluster, "store", 102).await;
    nodes_clone_only_an_identical_template(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn provisioning_scripts_work_as_on_one_server() {
    // With the default idle time, the agents keep their sessions in the databases.
    let cluster = failover::cluster(|node| {
        failover::tolerate_silence(node);
    })
    .await;
    duplicate_creation_waits_for_all_nodes(&cluster).await;
    one_query_string_renames_two_databases(&cluster).await;
    long_names_are_truncated(&cluster).await;
    template_without_connections_is_copied_repeatedly(&cluster).await;
    session_copies_its_own_database(&cluster).await;
    initial_copy_keeps_operators_and_column_order(&cluster).await;
    initial_copy_resolves_names_in_functions_and_keeps_extension_versions(&cluster).await;
}

async fn initial_copy_resolves_names_in_functions_and_keeps_extension_versions(cluster: &Cluster) {
    let write = router(cluster, 1);
    psql(&write, "create database utilities");
    psql(&write.in_database("utilities"), include_str!("databases/utility_functions.sql"));
    psql(&write, "create database resolved template utilities");
    for relation in ["indexed", "child", "titles", "\"Event Log\"", "app.post", "typed", "hashed"] {
        let sql = format!("set search_path = public, util, app; select title from {relation}");
        assert_rows(cluster, "resolved", &sql, &["Acme"]).await;
    }
    let indexes = "select count(*) = case when current_setting('server_version_num')::int < 170000 then 5 else 0 end
        from pg_index where indisvalid and indexprs is not null and pg_get_indexdef(indexrelid) ~ 'slug'";
    assert_rows(cluster, "resolved", indexes, &["t"]).await;
    let version = "select extversion from pg_extension where extname = 'pg_trgm'";
    assert_rows(cluster, "resolved", version, &["1.5"]).await;
}

async fn initial_copy_keeps_operators_and_column_order(cluster: &Cluster) {
    // The unlogged table prevents a clone.
    let schema = "create unlogged table cache (k text);
        create table base (id int primary key);
        create table derived (email citext, primary key (id)) inherits (base);
        alter table base add tenant text; insert into derived values (1, 'Ann', 'acme');
        create view invited as select derived.* from derived join (select 'ann'::citext as email) i using (email);
        create view later as select * from derived where (id, 'B'::citext) > (1, 'a'::citext);
        create materialized view grouped as select * from derived group by id;
        create unique index on grouped (id);
        create function trimmed(t text) returns text language sql immutable as 'select btrim(t)';
        create function slug(t text) returns text language sql immutable as 'select lower(trimmed(t))';
        create table titled (id int primary key, title text, slug text generated always as (slug(title)) stored);
        insert into titled values (1, 'Acme');
        create view slugs as select id, 'Ann' as name, slug from titled;
        create schema custom; set search_path = public, custom;
        create function same_length(varchar, varchar) returns boolean immutable return length($1) = length($2);
        create operator custom.= (function = same_length, leftarg = varchar, rightarg = varchar);
        create view alike as select * from derived where tenant::varchar is not distinct from 'four'::varchar";
    let write = router(cluster, 1);
    psql(&write.in_database("original"), schema);
    psql(&write, "create database dumped template original");
    for relation in ["derived", "invited", "alike", "later", "grouped", "slugs"] {
        assert_rows(cluster, "dumped", &format!("table {relation}"), &["1|Ann|acme"]).await;
    }
}

/// Unlike [`all_show`], does not wait.
async fn assert_rows(cluster: &Cluster, database: &str, sql: &str, expected: &[&str]) {
    for node in cluster.nodes() {
        assert_eq!(node.server().in_database(database).rows(sql).await, expected, "{database}");
    }
}

async fn duplicate_creation_waits_for_all_nodes(cluster: &Cluster) {
    cluster.node(1).sql("create database live").await;
    let error = failure(&router(cluster, 2), "create database live");
    assert!(error.contains("42P04") && !error.contains("WARNING"), "{error}");
    assert_rows(cluster, "live", NAMES, &["live"]).await;
}

async fn one_query_string_renames_two_databases(cluster: &Cluster) {
    let write = router(cluster, 2);
    psql(&write, "create database staged");
    for name in ["live", "staged"] {
        psql(&write.in_database(name), &format!("create table t as select '{name}'::text"));
    }
    psql(
        &write,
        "select ';'; alter database live rename to retired; /* ; */ ALTER DATABASE staged RENAME TO live",
    );
    assert_rows(cluster, "retired", "table t", &["live"]).await;
    assert_rows(cluster, "live", "table t", &["staged"]).await;
    assert_eq!(cluster.node(1).log().matches("stopped waiting for a command").count(), 0);
    psql(&write, "drop database retired");
}

async fn long_names_are_truncated(cluster: &Cluster) {
    let (write, name) = (router(cluster, 1), "long_name_".repeat(7));
    let role = format!("create role {name} login password '{}'", write.password);
    cluster.node(1).agent_server().sql(&role).await;
    psql(&write, &format!("create database {name}"));
    let client = Server { user: name.clone(), ..write.in_database(&name) };
    assert_eq!(
        client.rows("select length(current_user), length(current_database())").await,
        ["63|63"]
    );
    psql(&write, &format!("drop database {name}"));
    assert_rows(cluster, "postgres", NAMES, &["live"]).await;
}

async fn template_without_connections_is_copied_repeatedly(cluster: &Cluster) {
    let write = router(cluster, 1);
    psql(&write.in_database("live"), SHOP);
    psql(&write, "alter database live allow_connections false");
    psql(&write, "create database copy1 template live");
    // Node 1 cannot apply this row, so the other nodes must discard their clones.
    cluster.node(3).server().in_database("live").sql("insert into item default values").await;
    psql(&write, "create database copy2 template live");
    assert_eq!(cluster.node(1).log().matches("could not close the agent's sessions").count(), 0);
    psql(&write, "alter database live rename to sealed");
    psql(&write, "drop database sealed");
    assert_rows(cluster, "postgres", NAMES, &["copy1", "copy2"]).await;
    for name in ["copy1", "copy2"] {
        assert_replicates(cluster, name, 100).await;
    }
}

async fn session_copies_its_own_database(cluster: &Cluster) {
    let write = router(cluster, 1);
    psql(&write, "create database original");
    let inside = write.in_database("original");
    psql(&inside, SHOP);
    let copy = inside.sql("create database snapshot template original");
    tokio::time::timeout(std::time::Duration::from_secs(120), copy)
        .await
        .expect("the commit waits for the agent, which cannot log in to the template");
    for name in ["snapshot", "original"] {
        assert_replicates(cluster, name, 100).await;
    }
}

async fn nodes_clone_only_an_identical_template(cluster: &Cluster) {
    let write = router(cluster, 2);
    let only_on_third = async |sql: &str| {
        let store = cluster.node(3).agent_server().in_database("store");
        store.sql(&format!("set session_replication_role = replica; {sql}")).await;
    };
    let clone = async |name: &str, expected: &[&str]| {
        for node in cluster.nodes() {
            await_state(node, "store", "suspended").await;
        }
        psql(&write, &format!("create database {name} template store"));
        for (node, expected) in cluster.nodes()[1..].iter().zip(expected) {
            let sql = "select is_cloned is true from synapsedb.additional_database";
            assert_eq!(node.agent_server().in_database(name).value(sql).await, *expected, "{name}");
        }
    };
    psql(&write.in_database("store"), "drop materialized view stale");
    all_show(cluster, "store", "select to_regclass('stale') is null", &["t"]).await;
    only_on_third("alter table t alter n type int using 7").await;
    clone("other_rows", &["t"]).await;
    all_show(cluster, "other_rows", "table t", &["2"]).await;

    psql(&write.in_database("store"), "drop table t");
    only_on_third("create index on note (line)").await;
    clone("other_schema", &["t", "f"]).await;
    for (node, id) in cluster.nodes().iter().zip(1..) {
        let update = format!("update item set price = 1 where id = {id}");
        node.server().in_database("other_schema").sql(&update).await;
    }
    let state = "select sum(price), to_regclass('t') is null, (select count(*) from note),
        (select count(*) from synapsedb.conflict where table_name = 'item') from item";
    all_show(cluster, "other_schema", state, &["3|t|2|0"]).await;
    assert_replicates(cluster, "other_schema", 105).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_was_down_catches_up_and_local_databases_are_adopted() {
    let cluster = cluster().await;
    let write = router(&cluster, 1);
    cluster.node(2).sql("create database direct").await;
    cluster.node(2).server().in_database("direct").sql(SHOP).await;
    all_show(&cluster, "direct", ITEMS, &["100"]).await;
    psql(&write, "create database doomed");
    cluster.node(3).stop();
    for sql in [
        "create database copy template direct",
        "drop database doomed",
        "alter database direct rename to doomed",
    ] {
        psql(&write, sql);
    }
    psql(&write.in_database("doomed"), "insert into item default values");
    await_state(cluster.node(1), "doomed", "suspended").await;
    cluster.node(3).start();
    cluster.wait_ready().await;
    cluster.all_show(NAMES, &["copy", "doomed"]).await;
    all_show(&cluster, "copy", ITEMS, &["100"]).await;
    assert_replicates(&cluster, "doomed", 101).await;

    // Databases as an earlier release has left them.
    for node in &cluster.nodes()[..2] {
        crate::routed::create_local(node, "old", "oid 900000").await;
        node.server()
            .in_database("old")
            .sql(&format!("create table t as select {}", node.number()))
            .await;
    }
    says(&cluster, &["status"], "old (not replicated)").await;
    cluster.command(&["database", "adopt", "old", "--from", "2", "--yes"]);
    all_show(&cluster, "old", "table t", &["2"]).await;
    assert_eq!(
        cluster.node(1).server().in_database("old_local_900000").value("table t").await,
        "1"
    );
    says(&cluster, &["database", "ls"], "old_local_900000").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn suspended_database_keeps_quorum_commits_and_survives_failover() {
    let cluster = cluster().await;
    // Node 1 must remain the primary while its commits wait and its walsender is stopped.
    failover::pause(&cluster).await;
    let (first, write) = (cluster.node(1), router(&cluster, 2));
    for name in ["busy", "idle"] {
        psql(&write, &format!("create database {name}"));
        psql(&write.in_database(name), SHOP);
    }

    suspended_slot_follows_the_wal(first).await;
    let agent = first.agent_server();

    // A commit waits for the stream of its own database, even though the main database's stream has passed it.
    cluster.node(3).stop();
    let other = cluster.node(2).agent_server();
    let sessions = "select count(*) from pg_stat_activity where datname = 'idle'";
    eventually("node 2 has left the database", NOTICED, async || {
        other.shows(sessions, &["0"]).await
    })
    .await;
    other.sql("alter database idle allow_connections false").await;
    let insert = "set synchronous_commit = on; insert into item default values";
    let direct = first.server().in_database("idle");
    tokio::time::timeout(NOTICED, direct.sql(insert)).await.unwrap();
    // Only a commit that has waited makes the agent reset the setting.
    assert_eq!(
        other.value("select datallowconn from pg_database where datname = 'idle'").await,
        "t"
    );
    cluster.start().await;
    await_state(first, "idle", "suspended").await;
    psql(&first.server().in_database("idle"), "alter table item add price int");
    await_state(first, "idle", "suspended").await;

    // The second row is acknowledged in class local and never sent, so it becomes an orphan.
    let session = write.in_database("busy").session().await;
    session.rows("insert into item (v) values ('quorum')").await.unwrap();
    session.rows("set synchronous_commit = local").await.unwrap();
    let sender =
        agent.value("select active_pid from pg_replication_slots where database = 'busy'").await;
    assert!(Command::new("kill").args(["-STOP", &sender]).status().unwrap().success());
    session.rows("insert into item (v) values ('orphan')").await.unwrap();
    first.kill_agent();
    assert!(Command::new("kill").args(["-KILL", &sender]).status().unwrap().success());
    failover::resume(&cluster).await;
    eventually("node 1 is replaced", NOTICED, async || {
        write.shows("select node <> 1 from synapsedb.node", &["t"]).await
    })
    .await;
    assert_eq!(write.in_database("busy").value(ITEMS).await, "101");
    psql(&write.in_database("busy"), "insert into item (v) values ('orphan')");
    psql(&write.in_database("idle"), "insert into item default values");
    first.start();
    says(&cluster, &["orphans", "ls", "--database", "busy"], "discarded").await;
    cluster.wait_ready().await;
    let (idle, next) = (write.in_database("idle"), "select nextval('ticket')");
    psql(&idle, "create sequence ticket maxvalue 100");
    assert_eq!(idle.value(next).await, "1");
    await_state(first, "idle", "suspended").await;
    make_primary(&cluster, 1).await;
    assert_eq!(idle.value(next).await, "2");
    assert_replicates(&cluster, "busy", 102).await;
    assert_replicates(&cluster, "idle", 102).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn template_without_connections_does_not_block_a_failover() {
    let cluster = cluster().await;
    failover::pause(&cluster).await;
    let (write, second) = (router(&cluster, 2), cluster.node(2).agent_server());
    psql(&write, "create database shop");
    psql(&write.in_database("shop"), SHOP);
    all_show(&cluster, "shop", ITEMS, &["100"]).await;
    // Node 2 becomes the next primary, but cannot apply the last row.
    cluster.command(&["node", "drain", "3"]);
    await_state(cluster.node(2), "shop", "suspended").await;
    second.sql("alter database shop is_template true allow_connections false").await;
    let terminate = "select pg_terminate_backend(pid) from pg_stat_activity where datname = 'shop'";
    eventually("no session remains", NOTICED, async || second.shows(terminate, &[]).await).await;
    let insert = "set synchronous_commit = on; insert into item default values";
    cluster.node(1).server().in_database("shop").sql(insert).await;

    cluster.node(1).kill_agent();
    failover::resume(&cluster).await;
    eventually("node 2 accepts writes", NOTICED, async || {
        write.shows("select node from synapsedb.node", &["2"]).await
    })
    .await;
    assert_eq!(second.in_database("shop").value(ITEMS).await, "101");
    let is_template = "select datistemplate from pg_database where datname = 'shop'";
    assert_eq!(second.value(is_template).await, "t");
}

#[tokio::test(flavor = "multi_thread")]
async fn create_database_ignores_open_transactions_and_is_replicated_before_any_write_to_it() {
    let cluster = cluster().await;
    let (first, write) = (cluster.node(1), router(&cluster, 2));
    unadopted_database_acknowledges_no_quorum_commit(first).await;
    cluster.all_show(NAMES, &[]).await;
    let mut open = Vec::new();
    for node in cluster.nodes() {
        let session = node.server().session().await;
        session.rows("begin; create temporary table draft as select 1").await.unwrap();
        open.push(session);
    }
    psql(&write, "create database shop");
    for node in cluster.nodes() {
        assert_eq!(node.server().in_database("shop").rows(NAMES).await, ["shop"]);
    }
    psql(&write.in_database("shop"), SHOP);
    all_show(&cluster, "shop", ITEMS, &["100"]).await;
    for session in open {
        session.rows("commit").await.unwrap();
    }
    await_state(first, "shop", "suspended").await;
    assert_replicates(&cluster, "shop", 100).await;

    // The adoption fails, so a commit would be acknowledged although only one node has the database.
    let (blocker, stuck) =
        (first.agent_server().session().await, first.server().in_database("stuck"));
    blocker.rows("begin; lock table synapsedb.database").await.unwrap();
    first.sql("create database stuck").await;
    stuck.sql("create schema synapsedb; create table public.t (n int)").await;
    blocker.rows("commit").await.unwrap();
    for node in [1, 2] {
        let error = failure(
            &router(&cluster, node).in_database("stuck"),
            "insert into public.t values (1)",
        );
        assert!(error.contains("57P03") && error.contains("is reserved"), "{error}");
    }
    stuck.sql("drop schema synapsedb").await;
    all_show(&cluster, "stuck", "table public.t", &[]).await;
    psql(&write.in_database("stuck"), "insert into public.t values (2)");
    all_show(&cluster, "stuck", "table public.t", &["2"]).await;
    unadopted_database_acknowledges_no_quorum_commit(first).await;
}

/// The commit precedes the agent's first survey of the database, whose adoption then fails.
async fn unadopted_database_acknowledges_no_quorum_commit(node: &Node) {
    let (agent, early) = (node.agent_server(), node.server().in_database("early"));
    let blocker = agent.session().await;
    blocker.rows("begin; lock table synapsedb.database").await.unwrap();
    node.sql("create database early").await;
    early.sql("create schema synapsedb; create table public.t (n int)").await;
    let insert = "set synchronous_commit = on; insert into public.t values (1)";
    let session = early.session().await;
    let commit = tokio::spawn(async move { session.rows(insert).await });
    let waits = "select count(*) from pg_stat_activity where wait_event = 'SyncRep' and now() - query_start > '1 s'";
    eventually("the commit waits or has ended", NOTICED, async || {
        if commit.is_finished() { Ok(()) } else { agent.shows(waits, &["1"]).await }
    })
    .await;
    blocker.rows("commit").await.unwrap();
    assert!(commit.await.unwrap().is_err());
    assert!(early.try_rows(insert).await.is_err());
    node.sql("set synchronous_commit = on; select pg_logical_emit_message(true, 'test', '')").await;
    agent.sql("drop database early with (force)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn active_databases_stay_within_their_share_of_connections() {
    let cluster = failover::cluster(|node| {
        node.configure("postgres.max_connections", 63);
        node.configure("replication.verify.background_interval_ms", 3_600_000);
        failover::tolerate_silence(node);
    })
    .await;
    fill_with_tenants(&cluster, 4, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for several minutes"]
async fn default_settings_allow_100_databases_of_which_25_are_active() {
    let cluster = failover::cluster(|_| {}).await;
    fill_with_tenants(&cluster, 100, 25).await;
    let (write, killed) = (router(&cluster, 2), Instant::now());
    cluster.node(1).kill_agent();
    eventually("node 1 is replaced", NOTICED, async || {
        write.shows("select node <> 1 from synapsedb.node", &["t"]).await
    })
    .await;
    println!("the failover took {:.1?}", killed.elapsed());
    for name in ["tenant_0", "tenant_99"] {
        psql(&write.in_database(name), "insert into t values (2)");
        assert_eq!(write.in_database(name).rows("table t order by 1").await, ["1", "2"]);
    }
}

/// Creates `count` databases, and writes to `active_max` of them concurrently.
async fn fill_with_tenants(cluster: &Cluster, count: usize, active_max: usize) {
    let (first, write) = (cluster.node(1), router(cluster, 2));
    let names: Vec<_> = (0..count).map(|number| format!("tenant_{number}")).collect();
    let (idle, active) = names.split_at(count - active_max);
    let mut writers = Vec::new();
    let epoch = async || {
        first.http(HttpPort::Raft, "/raft/status").await["state"]["epoch"].as_u64().unwrap()
    };
    let first_epoch = epoch().await;
    for name in &names {
        let started = Instant::now();
        psql(&write, &format!("create database {name}"));
        println!("{name} was created in {:.1?}", started.elapsed());
        assert_eq!(epoch().await, first_epoch);
        psql(&write.in_database(name), "create table t (n int primary key)");
        if active.contains(name) {
            let session = write.in_database(name).session().await;
            session.rows("begin; insert into t values (1)").await.unwrap();
            writers.push(session);
        }
    }
    let within_budget = "select count(*), max(n) <= 8 from (select count(*) n from pg_stat_activity \
        where datname ~ '^tenant' and usename = current_user and backend_type = 'client backend' group by datname) s";
    for node in cluster.nodes() {
        eventually("only the active databases have connections", NOTICED, async || {
            node.agent_server().shows(within_budget, &[&format!("{active_max}|t")]).await
        })
        .await;
    }
    let error = failure(&write.in_database(&idle[0]), "insert into t values (1)");
    let limit = format!("which allows {active_max} active databases");
    assert!(
        ["53400", "max_connections", &limit].iter().all(|text| error.contains(text)),
        "{error}"
    );
    psql(&write, "create table unaffected as select 1");
    try_join_all(writers.iter().map(|session| session.rows("commit"))).await.unwrap();
    drop(writers);
    psql(&write.in_database(&idle[0]), "insert into t values (1)");
    for name in active.iter().chain(&idle[..1]) {
        all_show(cluster, name, "table t", &["1"]).await;
    }
    assert_eq!(epoch().await, first_epoch);
}

async fn suspended_slot_follows_the_wal(node: &Node) {
    await_state(node, "idle", "suspended").await;
    let agent = node.agent_server();
    // An open write transaction blocks the creation of slots, and holds back only their restart position.
    for (sql, position) in
        [("select", "restart_lsn"), ("begin; select txid_current()", "confirmed_flush_lsn")]
    {
        let session = agent.session().await;
        session.rows(sql).await.unwrap();
        let before = agent.value("select pg_current_wal_lsn() + 16 * 1024 * 1024").await;
        for _ in 0..6 {
            agent.sql("select pg_logical_emit_message(false, 'test', ''), pg_switch_wal()").await;
        }
        let moved = format!(
            "select {position} > '{before}' from pg_replication_slots where database = 'idle'"
        );
        eventually("the slot has moved", NOTICED, async || agent.shows(&moved, &["t"]).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_and_restore_cover_all_databases() {
    let mut cluster = crate::cluster(2).await;
    let write = cluster.write_endpoint();
    create_shop(&cluster).await;
    psql(&write, "create database copy template shop");
    cluster.join(None);
    cluster.wait_ready().await;
    assert_replicates(&cluster, "shop", 100).await;
    cluster.command(&["backup", "now", "--node", "1"]);
    let tested = crate::backup::done(&cluster, &["backup", "drill"], &["--database", "shop"]);
    assert!(tested.contains("same rows as node 1: 107 in 4 tables"), "{tested}");
    let dump =
        crate::backup::done(&cluster, &["backup", "dump"], &["latest", "--database", "shop"]);
    assert!(dump.contains("COPY public.item"), "{dump}");

    // At the recovery target, the archiving node has one row only in its spool.
    let locker = cluster.node(1).server().in_database("shop").session().await;
    locker.rows("begin; lock table item in exclusive mode").await.unwrap();
    let writer = cluster.node(2).server().in_database("shop");
    writer.sql("insert into item default values").await;
    let target = writer.value("select clock_timestamp()").await;
    writer.sql("insert into item default values").await;
    drop(locker);
    all_show(&cluster, "shop", ITEMS, &["105"]).await;
    cluster.command(&["restore", "latest", "--plan"]);
    psql(&write, "drop database shop");
    cluster.stop();
    cluster.command(&["restore", &target, "--yes"]);
    cluster.start().await;
    assert_replicates(&cluster, "shop", 104).await;
    assert_replicates(&cluster, "copy", 100).await;
}

/// Empties and drops a database as test suites do.
async fn clean_and_drop(cluster: &Cluster, admin: &Server) {
    let owner = router(cluster, 2);
    owner.sql("create database cleaned").await;
    let (inside, admin) = (owner.in_database("cleaned"), admin.in_database("cleaned"));
    let forgotten = inside.session().await;
    forgotten.rows("create table note (id serial primary key)").await.unwrap();
    let listed = "select table_name from information_schema.tables
        where table_type = 'BASE TABLE' and table_schema !~ '^(pg_|information_schema$)'";
    let tables = "select tablename from pg_tables where schemaname !~ '^(pg_|information_schema$)'";
    for role in [&inside, &admin] {
        assert_eq!(role.rows(listed).await, ["note"]);
        assert_eq!(role.rows(tables).await, ["note"]);
    }
    for role in ["origin", "replica"] {
        for statement in [
            "alter table synapsedb.node disable trigger all",
            "alter table synapsedb.node enable trigger all",
            "alter table synapsedb.large_object disable trigger user",
            "truncate note, synapsedb.node cascade",
            "delete from synapsedb.node",
            "do 'begin delete from synapsedb.sequence; end'",
        ] {
            let sql = format!("set session_replication_role = {role}; {statement}");
            assert_eq!(admin.sqlstate(&sql).await, "42501", "{sql}");
        }
    }
    inside.sql("insert into note default values").await;
    all_show(cluster, "cleaned", "table note", &["1"]).await;
    let outside = owner.in_database("postgres").session().await;
    // As on one server, the owner may not signal an autovacuum worker or this test's superuser sessions.
    let terminate = "select pg_terminate_backend(pid) from pg_stat_activity where datname = $1
        and usename is not null and (usename = current_user or application_name <> 'synapsedb-dev')";
    outside.execute(terminate, &[&"cleaned"]).await.unwrap();
    outside.rows("drop database cleaned").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pg_dumpall_and_django_run_through_the_write_endpoint() {
    let cluster = cluster().await;
    let plain = Postgres::start("plain", &programs(None).unwrap(), "", "secret").await.unwrap();
    let source = plain.server();
    for sql in [
        "create role synapsedb login createdb",
        "create role clerk",
        "create database shop owner synapsedb",
        "alter database shop set work_mem = '7MB'",
        "create database latin owner clerk template template0 encoding 'LATIN1' locale 'C'",
    ] {
        source.sql(sql).await;
    }
    source
        .in_database("shop")
        .sql(&format!("set role synapsedb; {SHOP}; grant select on note to clerk"))
        .await;
    source
        .in_database("latin")
        .sql("create table t as select 'é'::text; grant select on t to public")
        .await;
    let file = cluster.data().join("all.sql").display().to_string();
    run("pg_dumpall", source, &["--file", &file]);
    let password = std::fs::read_to_string(cluster.node(1).folder().join("secrets/admin.password"))
        .unwrap()
        .trim()
        .to_owned();
    let admin = Server { user: "synapsedb_admin".to_owned(), password, ..router(&cluster, 2) };
    run("psql", &admin.in_database("postgres"), &["-Xf", &file]);
    all_show(&cluster, "latin", "select *, getdatabaseencoding() from t", &["é|LATIN1"]).await;
    all_show(&cluster, "shop", "show work_mem", &["7MB"]).await;
    assert_replicates(&cluster, "shop", 100).await;
    clean_and_drop(&cluster, &admin).await;

    let Some(python) = drivers::python("django, psycopg2") else {
        return crate::skip("python3-django is not installed");
    };
    let output = Command::new(python)
        .arg(drivers::script("django_parallel.py"))
        .arg(router(&cluster, 2).url())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && report.contains("Ran 2 tests"), "{report}");
    assert_eq!(cluster.node(3).rows(NAMES).await, ["latin", "shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn reseed_and_removal_cover_all_databases() {
    let mut cluster = crate::binary().lay_out(3);
    cluster.nodes().iter().for_each(|node| node.configure("replication.database_idle_ms", 2_000));
    cluster
        .nodes()
        .iter()
        .for_each(|node| node.configure("replication.verify.background_interval_ms", 3_600_000));
    cluster.start().await;
    create_shop(&cluster).await;
    assert_replicates(&cluster, "shop", 100).await;
    cluster.node(2).stop();
    cluster.command(&["node", "reseed", "2", "--yes"]);
    cluster.start().await;
    assert_replicates(&cluster, "shop", 103).await;
    await_state(cluster.node(3), "shop", "suspended").await;
    cluster.node(3).server().in_database("shop").sql("insert into item default values").await;
    cluster.command(&["node", "part", "3"]);
    cluster.forget(3);
    cluster.wait_ready().await;
    assert_replicates(&cluster, "shop", 107).await;
}
