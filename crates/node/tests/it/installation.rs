//! The installation of the internal schema, and its direct writes to system catalogs.

use synapsedb_dev::postgres::programs;
use synapsedb_dev::{Cluster, Node, eventually};

use crate::bad_input::only_here;
use crate::{NOTICED, cluster, dumps, skip};

/// Changes whenever a row of these catalogs is written.
const CATALOG_VERSIONS: &str = "select count(*), sum(xmin::text::bigint) from (
    select xmin from pg_proc union all select xmin from pg_depend union all select xmin from pg_extension
    union all select xmin from pg_event_trigger union all select xmin from pg_db_role_setting) r";
const HAS_COLUMN: &str = "select count(*) from pg_attribute
    where attrelid = 'synapsedb.shard_map'::regclass and attname = 'stored'";
/// Stalls an installation after its first changes, while another session holds the advisory lock.
const STALL: &str = "
    create function stall() returns event_trigger language plpgsql set lock_timeout = 0
        as 'begin perform pg_advisory_xact_lock(4242); end';
    create event trigger stall on ddl_command_end when tag in ('GRANT') execute function stall();
    alter event trigger stall enable replica";

const UNPROTECTED_WRITERS: &str = r"select proname from pg_proc
    where pronamespace = 'synapsedb'::regnamespace
        and prosrc ~ '(update|insert into|delete from)\s+pg_(?!temp)'
        and (prosecdef or has_function_privilege('public', oid, 'execute'))";

async fn restart_agent(cluster: &Cluster, node: &Node) {
    node.kill_agent();
    node.start();
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_schema_is_installed_atomically_and_only_after_a_change() {
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    let server = node.agent_server();
    node.sql("create table t (id serial primary key)").await;
    let before = server.rows(CATALOG_VERSIONS).await;
    let (owner, dump) = (node.server().clone(), dumps::schema(node.server()));
    let (restarting, restarted) = tokio::sync::oneshot::channel::<()>();
    let dumping = tokio::task::spawn_blocking(move || {
        while !restarting.is_closed() {
            assert_eq!(dumps::schema(&owner), dump);
        }
    });
    restart_agent(&cluster, node).await;
    drop(restarted);
    dumping.await.unwrap();
    assert_eq!(server.rows(CATALOG_VERSIONS).await, before);
    assert!(!node.log().contains("installed schema"), "the fixture's template is not current");

    let drop = "alter extension synapsedb drop event trigger synapsedb_upkeep; drop event trigger synapsedb_upkeep";
    only_here(node, drop).await;
    restart_agent(&cluster, node).await;
    let trigger = "select evtenabled from pg_event_trigger where evtname = 'synapsedb_upkeep'";
    assert_eq!(server.rows(trigger).await, ["A"]);

    only_here(node, "revoke all on schema synapsedb from public").await;
    restart_agent(&cluster, node).await;
    let usage = "select has_schema_privilege('synapsedb', 'synapsedb', 'usage')";
    assert_eq!(server.rows(usage).await, ["t"]);

    // As in an earlier release, a column is missing. A client's lock keeps the agent from adding it.
    node.kill_agent();
    let downgrade = "alter table synapsedb.shard_map rename stored to former;
        update pg_extension set extversion = '1' where extname = 'synapsedb'";
    only_here(node, downgrade).await;
    let client = server.session().await;
    client.rows("begin; select from synapsedb.shard_map").await.unwrap();
    let before = server.rows(CATALOG_VERSIONS).await;
    node.start();
    eventually("the installation has failed", NOTICED, async || {
        let has_failed = node.log().contains("could not install the votes of shard owners");
        has_failed.then_some(()).ok_or(node.log_tail())
    })
    .await;
    assert_eq!(server.rows(CATALOG_VERSIONS).await, before);
    client.rows("commit").await.unwrap();
    cluster.wait_ready().await;
    assert_eq!(server.rows(HAS_COLUMN).await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_installation_changes_nothing_and_the_next_one_restores_ddl_capture() {
    let cluster = cluster(2).await;
    let node = cluster.node(2);
    let (server, dump) = (node.agent_server(), dumps::schema(node.server()));
    node.kill_agent();
    let damage = r#"alter extension synapsedb drop event trigger "!synapsedb_capture";
        drop event trigger "!synapsedb_capture";
        update pg_extension set extversion = '1' where extname = 'synapsedb'"#;
    only_here(node, &format!("{damage}; {STALL}")).await;
    let client = server.session().await;
    client.rows("select pg_advisory_lock(4242)").await.unwrap();
    let before = server.rows(CATALOG_VERSIONS).await;
    node.start();
    let waiting = "select count(*) from pg_locks where objid = 4242 and not granted";
    eventually("the installation waits", NOTICED, async || server.shows(waiting, &["1"]).await)
        .await;
    node.kill_agent();
    // The lock returns when the installation's transaction has ended.
    client.rows("select pg_advisory_unlock(4242); select pg_advisory_lock(4242)").await.unwrap();
    assert_eq!(server.rows(CATALOG_VERSIONS).await, before);

    only_here(node, "drop function stall cascade").await;
    node.start();
    cluster.wait_ready().await;
    assert_eq!(dumps::schema(node.server()), dump);
    node.sql("create table later (id int primary key)").await;
    cluster.all_show("select count(*) from later", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn catalog_writes_work_on_this_major_version() {
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    let server = node.agent_server();
    node.kill_agent();
    assert_eq!(server.rows(UNPROTECTED_WRITERS).await, Vec::<String>::new());
    // Owner functions reset the session's settings, so a new session must start with this one.
    server.sql("alter role session_user set session_replication_role = replica").await;
    let script = format!("begin; {} rollback", include_str!("catalog_writes.sql"));
    server.session().await.rows(&script).await.unwrap();

    let number = server.value("select pg_replication_origin_create('former')").await;
    let rename = include_str!("../../../replica/src/catalog_writes/rename_origin.sql");
    server.sql(&format!("prepare origin as {rename}; execute origin('latter', 'former')")).await;
    let origins =
        server.value(include_str!("../../../replica/src/catalog_writes/export_origins.sql")).await;
    server.sql("select pg_replication_origin_drop(roname) from pg_replication_origin").await;
    server.sql(&origins).await;
    assert_eq!(server.value("select pg_replication_origin_oid('latter')").await, number);

    let is_dumped = || dumps::schema(&server).iter().any(|line| line.contains("synapsedb."));
    assert!(!is_dumped());
    server.sql(include_str!("../../../replica/src/catalog_writes/reveal.sql")).await;
    assert!(is_dumped());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_trees_and_routine_sources_are_read_on_this_major_version() {
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    let server = node.agent_server();
    node.kill_agent();
    let begin =
        "begin; set local session_replication_role = replica; set local search_path = public;";
    let script = format!("{begin} {} rollback", include_str!("stored_code.sql"));
    server.session().await.rows(&script).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn installed_routines_pass_plpgsql_check() {
    if !programs(None).unwrap().join("../lib/plpgsql_check.so").exists() {
        return skip("plpgsql_check is not installed");
    }
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    let server = node.agent_server();
    node.kill_agent();
    let errors = server.session().await.rows(include_str!("plpgsql_check.sql")).await.unwrap();
    assert_eq!(errors, Vec::<String>::new());
}
