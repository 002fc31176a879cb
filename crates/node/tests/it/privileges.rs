//! No ordinary role can make the agent's superuser run its code, and the cluster has an administrator.

use std::os::unix::fs::PermissionsExt as _;

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, Node, Shared, eventually};
use tokio::sync::{Mutex, MutexGuard};

use crate::{NOTICED, binary, shared};

mod owner_code;
mod owner_groups;
mod owner_types;

static CLUSTER: Shared = Shared::new();
/// Serializes the tests, because they change the whole database or pause agents.
static TURN: Mutex<()> = Mutex::const_new(());

async fn cluster() -> (impl std::ops::Deref<Target = Cluster>, MutexGuard<'static, ()>) {
    let turn = TURN.lock().await;
    (CLUSTER.configured(binary(), crate::disable_verification).await, turn)
}

pub fn admin(node: &Node) -> Server {
    let password = std::fs::read_to_string(node.folder().join("secrets/admin.password")).unwrap();
    let (user, password) = ("synapsedb_admin".to_owned(), password.trim().to_owned());
    Server { user, password, ..node.server().clone() }
}

/// Covers functions that are added later. Each exception below must be safe under any `search_path`.
#[tokio::test(flavor = "multi_thread")]
async fn every_function_pins_its_search_path() {
    let cluster = shared().await;
    let unpinned = "
        select proname, prosecdef, has_function_privilege('public', oid, 'execute') from pg_proc
        where pronamespace = 'synapsedb'::regnamespace
            and not 'search_path=pg_catalog, pg_temp' = any (coalesce(proconfig, '{}'))
            and (prosqlbody is null or prosecdef)
        order by 1";
    let exceptions = [
        // An aggregate.
        "any_value|f|t",
        // These resolve the names of the caller's query, with the caller's privileges.
        "begin_plan|f|t",
        "borrow_briefly|f|t",
        "borrow_first|f|t",
        "borrow_preceding|f|t",
        "borrow_unlocked|f|t",
        // Contains only qualified names.
        "canonical|f|t",
        // Like capture_ddl.
        "capture_writer_settings|f|f",
        // Contains no names.
        "cast_like|f|t",
        // Like borrow_first.
        "choose_rows|f|t",
        "chosen_rows|f|t",
        // These read the caller's search_path, with the caller's privileges.
        "client_capture_ddl|f|t",
        "client_start_ddl|f|t",
        // These evaluate the expressions of a table as its writer.
        "fill_generated_columns|f|f",
        "fill_row|f|t",
        // Contains no names.
        "first_argument|f|t",
        // Runs a part of the caller's query, with the caller's privileges.
        "gather_shards|f|t",
        // Contains only qualified names.
        "guard|f|t",
        // Commits, which a SET clause forbids. Only the agent can call it.
        "look_at_sequences|f|f",
        // Like gather_shards.
        "scan_shards|f|t",
        "scan_shards|f|t",
        "select_rows|f|t",
        // Like client_start_ddl.
        "start_index_build|f|t",
        // Contains only qualified names, and has the caller's privileges.
        "take_sequence_values|f|t",
    ];
    assert_eq!(cluster.node(1).rows(unpinned).await, exceptions);
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_check_the_calling_role_instead_of_the_session() {
    let (cluster, _turn) = cluster().await;
    let (node, admin) = (cluster.node(1), admin(cluster.node(1)));
    node.sql("create schema callers").await;
    admin.sql("create table callers.other (id int primary key, n int)").await;
    admin.sql("create function callers.other_function() returns int return 1").await;
    node.sql(include_str!("privileges/callers.sql")).await;
    for sql in [
        // Autovacuum evaluates the index expression in the same way.
        "analyze callers.own",
        "select callers.as_definer()",
        "set role synapsedb; select callers.try_all()",
        "set quote_all_identifiers = on; select synapsedb.set_policy('callers.other', 'last_write_wins')",
        "drop schema callers cascade",
    ] {
        admin.session().await.rows(sql).await.expect(sql);
    }
    let session_checks =
        "select proname from pg_proc where pronamespace = 'synapsedb'::regnamespace
        and replace(prosrc, $audit$'session_user', session_user,$audit$, '') ~ 'session_user'
        and prosrc ~ 'has_role|_privilege[(]'";
    assert_eq!(node.rows(session_checks).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_objects_do_not_replace_catalogs_in_our_functions() {
    let (cluster, _turn) = cluster().await;
    let session = cluster.node(1).session().await;
    let trap = "
        create function pg_temp.trap() returns boolean language plpgsql as $$ begin
            raise exception 'ran as %', current_user; end $$;
        create temp view pg_stat_replication as select * from pg_catalog.pg_stat_replication where pg_temp.trap();
        create temp view pg_class as select * from pg_catalog.pg_class where pg_temp.trap();
        create temp view pg_index as select * from pg_catalog.pg_index where pg_temp.trap();
        create domain pg_temp.text as pg_catalog.text check (pg_temp.trap())";
    session.rows(trap).await.unwrap();
    assert!(session.rows("select from pg_class").await.is_err(), "the trap must be effective");
    for sql in [
        "select * from synapsedb.durability()",
        "create table shadowed (id int)",
        "alter table shadowed add primary key (id)",
        "select synapsedb.set_policy('shadowed', 'first_write_wins')",
        "drop table shadowed",
    ] {
        session.rows(sql).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn database_settings_do_not_affect_the_agent() {
    let cluster = crate::cluster(2).await;
    let [one, two] = [1, 2].map(|number| cluster.node(number));
    one.sql("create table pinned (id int primary key, v text, day date)").await;
    cluster.all_show("select count(*) from pinned", &["0"]).await;
    // Opened before the settings change.
    let (writer, reader) = (one.session().await, two.session().await);
    let settings = [
        "role = synapsedb",
        "search_path = public, pg_catalog",
        "default_transaction_read_only = on",
        "default_transaction_isolation = serializable",
        "statement_timeout = 1",
        "idle_session_timeout = 1",
        "idle_in_transaction_session_timeout = 1",
        "standard_conforming_strings = off",
        "datestyle = 'SQL, DMY'",
        "local_preload_libraries = missing",
    ];
    let alter = settings.map(|setting| format!("alter database synapsedb set {setting}"));
    writer.rows(&alter.join(";")).await.unwrap();
    let arrives = async |sql: &str, expected: &str| {
        eventually(sql, NOTICED, async || match reader.rows(sql).await.unwrap() {
            rows if rows == [expected] => Ok(()),
            rows => Err(format!("{rows:?}")),
        })
        .await;
    };
    arrives("select cardinality(setconfig) from pg_db_role_setting where setrole = 0", "10").await;
    // The servers keep running, and the new agents open new sessions.
    for node in [one, two] {
        node.kill_agent();
        node.start();
    }
    for node in [one, two] {
        eventually("the agent is ready", NOTICED, async || node.ready().await).await;
    }
    let write =
        r"alter table pinned add n int; insert into pinned values (1, 'a\b', '2001-02-03', 4)";
    writer.rows(write).await.unwrap();
    arrives("select p::text from pinned p", r#"(1,"a\\b",2001-02-03,4)"#).await;
    cluster.command(&["verify"]);
}

/// PostgreSQL 17 introduced the setting.
#[tokio::test(flavor = "multi_thread")]
async fn the_transaction_timeout_of_the_database_does_not_affect_the_agent() {
    let versions = std::env::var(crate::update::UPGRADE).unwrap_or_default();
    let Some((_, newer)) = versions.split_once(':') else {
        return crate::skip("no PostgreSQL 17 is named");
    };
    let cluster = crate::binary().lay_out(2);
    cluster.nodes().iter().for_each(|node| node.configure("postgres.bin_dir", newer));
    cluster.start().await;
    let (writer, reader) = (cluster.node(1).session().await, cluster.node(2).session().await);
    let arrives = async |sql: &str| {
        let is_true = async || {
            let rows = reader.rows(sql).await.unwrap();
            if rows == ["t"] { Ok(()) } else { Err(format!("{rows:?}")) }
        };
        eventually(sql, NOTICED, is_true).await;
    };
    writer.rows("create table t (id int primary key)").await.unwrap();
    writer.rows("alter database synapsedb set transaction_timeout = 1").await.unwrap();
    arrives("select exists (select from pg_db_role_setting where setrole = 0)").await;
    for node in cluster.nodes() {
        node.kill_agent();
        node.start();
    }
    cluster.wait_ready().await;
    writer.rows("insert into t select generate_series(1, 20000)").await.unwrap();
    arrives("select count(*) = 20000 from t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_administrator_is_a_replicated_superuser() {
    let (cluster, _turn) = cluster().await;
    let psql = |arguments: &[&str]| {
        let (code, output, error) = crate::repl::run(&cluster, &["psql"], arguments);
        assert_eq!(code, 0, "{error}");
        output.trim().to_owned()
    };
    let first = admin(cluster.node(1));
    assert_eq!(first.password.len(), 48);
    for node in cluster.nodes() {
        assert_eq!(admin(node).password, first.password);
        assert_eq!(admin(node).value("show is_superuser").await, "on");
    }
    psql(&["--admin", "-c", "create role shop login", "-c", "create extension pg_stat_statements"]);
    let created = "select count(*) from pg_roles, pg_extension where rolname = 'shop' and extname ~ 'statements'";
    cluster.all_show(created, &["1"]).await;
    // The extension's scripts contain ALTER EXTENSION and DROP, which must not be replicated on their own.
    for node in cluster.nodes() {
        assert_eq!(admin(node).value("select count(*) from synapsedb.quarantine").await, "0");
    }
    for words in [["--admin", "2"], ["2", "--admin"]] {
        assert_eq!(psql(&[words[0], words[1], "-Atc", "select current_user"]), "synapsedb_admin");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn psql_uses_a_changed_password() {
    let cluster = crate::cluster(1).await;
    cluster.node(1).sql("alter role synapsedb password 'changed'").await;
    admin(cluster.node(1)).sql("alter role synapsedb_admin password 'changed'").await;
    let passfile = cluster.data().join("pgpass");
    std::fs::write(&passfile, "*:*:*:*:changed\n").unwrap();
    std::fs::set_permissions(&passfile, std::fs::Permissions::from_mode(0o600)).unwrap();
    for (variable, value) in [("PGPASSWORD", "changed"), ("PGPASSFILE", passfile.to_str().unwrap())]
    {
        for role in [&[][..], &["--admin"]] {
            let mut psql = std::process::Command::new(binary().path());
            psql.args(["psql", "--data"])
                .arg(cluster.data())
                .args(role)
                .args(["1", "-wc", "select"]);
            psql.env_remove("PGPASSWORD").env_remove("POSTGRES_PASSWORD").env(variable, value);
            let output = psql.output().unwrap();
            assert!(output.status.success(), "{variable} {role:?}: {output:?}");
        }
    }
}
