//! Converts a node to a standalone server with the scripts of `docs/uninstalling.md`.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output};

use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::{as_user, programs};
use synapsedb_dev::{Cluster, Node, eventually, process};

use crate::cli::succeeded;
use crate::{NOTICED, cluster, failover};

const PAGE: &str = include_str!("../../../../docs/uninstalling.md");

const DATABASES: [&str; 2] = ["synapsedb", "shop"];

const SCHEMA: &str = "
    create type mood as enum ('good', 'bad');
    create table item (id serial primary key, mood mood default 'good',
        twice bigint generated always as (id * 2) stored);
    create table sale (id bigint generated always as identity primary key) partition by range (id);
    create table all_sales partition of sale default;
    create table note (line text);
    select lo_from_bytea(4242, 'hello')";

const INSERTS: &str = "
    insert into item default values;
    insert into sale default values;
    insert into note values ('a')";

const COUNTS: &str =
    "select (select count(*) from item), (select count(*) from sale), (select count(*) from note)";

/// Whether the ranges of the other node have arrived, for which the page has the reader wait a few seconds.
const HAS_RANGES: &str = "
    select p.last_value >= (select max(id) from item)
    from item_id_seq s, synapsedb.sequence_position(s.tableoid, s.last_value, s.is_called) p
    union all
    select p.last_value >= (select max(id) from sale)
    from sale_id_seq s, synapsedb.sequence_position(s.tableoid, s.last_value, s.is_called) p";

const NEXT_KEYS_ARE_HIGHER: &str = "
    select nextval('item_id_seq') > (select max(id) from item),
        nextval('sale_id_seq') > (select max(id) from sale)";

const LEFTOVERS: &str = "
    select nspname::text from pg_namespace where nspname ~ 'synapsedb|pglogical'
    union all select proname::text from pg_proc where proname ~ 'synapsedb' or prosrc ~ 'synapsedb'
    union all select tgname::text from pg_trigger where tgname ~ 'synapsedb'
    union all select extname::text from pg_extension where extname = 'synapsedb'
    union all select rolname::text from pg_roles where rolname ~ '^synapsedb_rls_'
    union all select viewname::text from pg_views where definition ~ 'synapsedb'
    union all select evtname::text from pg_event_trigger
    union all select pubname::text from pg_publication
    union all select slot_name::text from pg_replication_slots
    union all select roname from pg_replication_origin
    union all select setting from pg_settings where name = 'synchronous_standby_names' and setting <> ''";

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_procedure_leaves_a_standalone_server() {
    let cluster = cluster(2).await;
    // The primary has the lowest sequence ranges, so it would run into the keys of the other node.
    let node = cluster.node(failover::primary(cluster.node(1)).await.try_into().unwrap());
    cluster.write_endpoint().sql("create database shop").await;
    for database in DATABASES {
        fill(&cluster, node, database).await;
    }
    cluster.command(&["backup", "now", "--node", &node.number().to_string()]);
    let is_archiving =
        "select active from pg_replication_slots where slot_name = 'synapsedb_archive'";
    await_rows(node.server(), is_archiving, &["t"]).await;
    cluster.command(&["node", "part", &node.number().to_string(), "--timeout", "120"]);
    start_without_agent(node).await;
    assert_eq!(node.value("select count(*) from pg_replication_slots").await, "0");

    let superuser = |database| node.agent_server().in_database(database);
    refuses_to_drop_dependents(&superuser("shop")).await;
    // A node that has applied rows under row-level security has such a role.
    superuser("shop").sql("create role synapsedb_rls_1_1").await;
    for database in DATABASES {
        succeeded(&run_script(&superuser(database), "Database script"));
    }
    succeeded(&run_script(&superuser("synapsedb"), "Server script"));

    for database in DATABASES {
        assert_eq!(superuser(database).rows(LEFTOVERS).await, Vec::<String>::new());
        assert_application_works(&node.server().in_database(database)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_cleanup_leaves_no_slot() {
    let cluster = cluster(2).await;
    let node = cluster.node(2);
    crate::databases::create_shop(&cluster).await;
    cluster.command(&["backup", "now", "--node", "2"]);
    let archive = "select active from pg_replication_slots where slot_name = 'synapsedb_archive'";
    await_rows(node.server(), archive, &["t"]).await;
    // The event triggers cannot be dropped.
    let blocker = node.agent_server().session().await;
    blocker.rows("begin; lock table pg_event_trigger in share mode").await.unwrap();
    cluster.command(&["node", "part", "2", "--timeout", "120"]);
    eventually("the agent has stopped", NOTICED, async || {
        node.ended().map(drop).ok_or_else(|| node.log_tail())
    })
    .await;
    assert!(node.log().contains("could not remove all cluster settings"), "{}", node.log_tail());
    assert_eq!(node.pgdata().join("pg_replslot").read_dir().unwrap().count(), 0);
}

/// Creates the schema, writes on every node, and waits until `kept` has everything.
async fn fill(cluster: &Cluster, kept: &Node, database: &str) {
    cluster.write_endpoint().in_database(database).sql(SCHEMA).await;
    for (index, node) in cluster.nodes().iter().enumerate() {
        let server = node.server().in_database(database);
        await_rows(&server, COUNTS, &[&format!("{index}|{index}|{index}")]).await;
        server.sql(INSERTS).await;
    }
    let superuser = kept.agent_server().in_database(database);
    await_rows(&superuser, COUNTS, &["2|2|2"]).await;
    await_rows(&superuser, HAS_RANGES, &["t", "t"]).await;
}

async fn await_rows(server: &Server, sql: &str, expected: &[&str]) {
    eventually(sql, NOTICED, async || server.shows(sql, expected).await).await;
}

async fn start_without_agent(node: &Node) {
    let pgdata = node.pgdata();
    eventually("the agent and its server have stopped", NOTICED, async || {
        let is_stopped = node.ended().is_some() && process::postmaster(&pgdata).is_none();
        if is_stopped { Ok(()) } else { Err(node.log_tail()) }
    })
    .await;
    assert!(node.log().contains("the server is now a standalone server"), "{}", node.log_tail());
    // The default socket directory is not writable for every user.
    let settings = std::fs::File::options().append(true).open(pgdata.join("postgresql.auto.conf"));
    writeln!(settings.unwrap(), "unix_socket_directories = ''").unwrap();
    // The directory stays in place, where the fixture stops its server.
    let script = code_block("Starting a managed server");
    let script = script.strip_prefix("mv DATA/node-N/pgdata \"$PGDATA\"\n").unwrap();
    let path = format!("{}:{}", programs(None).unwrap().display(), std::env::var("PATH").unwrap());
    let mut shell = as_user(Path::new("sh"));
    shell.args(["-ec", script]).env("PGDATA", &pgdata).env("PATH", path);
    succeeded(&shell.output().unwrap());
}

async fn refuses_to_drop_dependents(superuser: &Server) {
    let view = "create view near as select synapsedb.l2_distance('{1}'::float8[], '{2}'::float8[])";
    superuser.sql(view).await;
    let output = run_script(superuser, "Database script");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("public.near"), "{output:?}");
    superuser.sql("drop view near").await;
}

async fn assert_application_works(server: &Server) {
    assert_eq!(server.value(COUNTS).await, "2|2|2");
    assert_eq!(server.value(NEXT_KEYS_ARE_HIGHER).await, "t|t");
    server.sql(&format!("set synchronous_commit = remote_apply; {INSERTS}")).await;
    server.sql("update note set line = 'b'; alter table item add size int").await;
    server.sql("alter type mood add value 'fair'; create table later (id serial)").await;
    server.sql("select lo_put(4242, 0, 'j'), lo_unlink(lo_create(0))").await;
    assert_eq!(server.value("select encode(lo_get(4242), 'escape')").await, "jello");
    let dump = succeeded(&client("pg_dump", server).arg("--no-owner").output().unwrap());
    assert!(dump.contains("lo_create('4242')") && !dump.contains("synapsedb."), "{dump}");
}

/// The first code block after a heading of the page.
fn code_block(heading: &str) -> &'static str {
    let (_, section) = PAGE.split_once(&format!("### {heading}\n")).unwrap();
    section.split("```").nth(1).unwrap().split_once('\n').unwrap().1
}

fn run_script(server: &Server, heading: &str) -> Output {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(code_block(heading).as_bytes()).unwrap();
    client("psql", server)
        .args(["-X", "-v", "ON_ERROR_STOP=1", "-f"])
        .arg(file.path())
        .output()
        .unwrap()
}

fn client(program: &str, server: &Server) -> Command {
    let mut command = Command::new(programs(None).unwrap().join(program));
    command.arg("-d").arg(server.url());
    command
}
