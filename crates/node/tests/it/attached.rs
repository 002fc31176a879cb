//! An agent attached to an externally managed server: missing prerequisites are reported, and a suitable server works.

use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::{Postgres, as_user, programs};
use synapsedb_dev::{Cluster, eventually};

use crate::{NOTICED, binary};

pub(crate) const GOOD: &str = "wal_level = logical\ntrack_commit_timestamp = on\nmax_replication_slots = 20\n\
                    max_wal_senders = 20\nmax_worker_processes = 20\nfsync = off";

pub(crate) async fn server(settings: &str) -> Postgres {
    let server =
        Postgres::start("the attached server", &programs(None).unwrap(), settings, "secret")
            .await
            .unwrap();
    server.server().sql("create role synapsedb login password 'synapsedb'").await;
    server.server().sql("create database synapsedb owner synapsedb").await;
    server
}

/// A cluster of one node whose agent is attached to `server` with `password`.
pub(crate) fn attached(server: &Server, password: &str) -> Cluster {
    let cluster = binary().lay_out(1);
    let node = cluster.node(1);
    let url = format!("postgresql://postgres:{password}@127.0.0.1:{}/synapsedb", server.port);
    node.configure("postgres.mode", "attached");
    node.configure("postgres.url", url);
    node.configure("postgres.password_file", "");
    // The members get the server's actual address.
    let file = node.folder().join("agent.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let (planned, real) = (node.server().port, server.port);
    let text = text.replace(&format!("127.0.0.1:{planned}"), &format!("127.0.0.1:{real}"));
    std::fs::write(&file, text).unwrap();
    cluster
}

/// Starts the agent, which may refuse or wait, and waits until its log or its readiness names `words`.
async fn complains(cluster: &Cluster, words: &[&str]) {
    let node = cluster.node(1);
    node.start();
    eventually(&format!("the agent names {words:?}"), NOTICED, async || {
        let ready = node.try_http(synapsedb_dev::HttpPort::Raft, "/ready").await;
        assert!(!matches!(ready, Ok((200, _))), "a server that does not fit is not ready");
        let said = format!("{}{}", node.log(), ready.map_or(String::new(), |(_, text)| text));
        match words.iter().find(|word| !said.contains(**word)) {
            None => Ok(()),
            Some(word) => Err(format!("{word} is not named:\n{said}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_logical_wal_is_rejected_and_the_settings_are_reported() {
    let server = server("wal_level = replica\ntrack_commit_timestamp = off\nfsync = off").await;
    let cluster = attached(server.server(), "secret");
    complains(&cluster, &["wal_level", "replica", "logical", "track_commit_timestamp"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_reported_but_not_logged() {
    let server = server(GOOD).await;
    let cluster = attached(server.server(), "not-the-password");
    complains(&cluster, &["password", "postgres"]).await;
    assert!(!cluster.node(1).log().contains("not-the-password"), "the log shows the password");
}

/// Restarts the server of a stopped node with its configuration outside the data directory, as Debian's packages do.
fn attach_with_debian_layout(node: &synapsedb_dev::Node) {
    let (data, etc) = (node.pgdata(), node.folder().join("etc"));
    std::fs::create_dir(&etc).unwrap();
    for name in ["postgresql.conf", "pg_ident.conf", "pg_hba.conf", "synapsedb.conf"] {
        std::fs::rename(data.join(name), etc.join(name)).unwrap();
    }
    let file = etc.join("postgresql.conf");
    let settings = format!(
        "data_directory = '{}'\ntimezone = 'Asia/Tokyo'\nshared_preload_libraries = 'pg_stat_statements'\n\
         portal.name = 'it''s a\\\\b'\narchive_mode = on\narchive_command = 'true'\n",
        data.display()
    );
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &settings).unwrap();
    let mut pg_ctl = as_user(&programs(None).unwrap().join("pg_ctl"));
    pg_ctl.args(["start", "--silent", "--log", "/dev/null", "--pgdata"]).arg(&etc);
    assert!(pg_ctl.status().unwrap().success());
    node.configure("postgres.mode", "attached");
    let port = node.server().port;
    node.configure(
        "postgres.url",
        format!("postgresql://synapsedb_agent@127.0.0.1:{port}/synapsedb"),
    );
}

/// Node 2 configures archiving in every file that a copy receives, and has a subscription.
async fn join_copy_of_archiving_node(cluster: &mut synapsedb_dev::Cluster) {
    let (source, archiving) = (cluster.node(2), "archive_mode = on\narchive_command = 'true'\n");
    let data = source.pgdata();
    std::fs::write(data.join("site.conf"), format!("{archiving}work_mem = '7MB'\n")).unwrap();
    for file in ["postgresql.conf", "postgresql.auto.conf"].map(|name| data.join(name)) {
        let text = std::fs::read_to_string(&file).unwrap() + archiving + "include 'site.conf'\n";
        std::fs::write(file, text).unwrap();
    }
    source.configure("postgres.settings.archive_command", "true");
    let subscribe = "create subscription feed connection 'host=/nonexistent' publication p with (connect = false)";
    source.agent_server().sql(subscribe).await;
    source.agent_server().sql("alter subscription feed enable").await;
    for name in ["max_worker_processes", "max_logical_replication_workers"] {
        source.agent_server().sql(&format!("alter system set {name} = 9")).await;
    }
    cluster.join(Some(2));
    cluster.wait_ready().await;
    // The private server on the copy must not run the subscription, whatever ALTER SYSTEM has set.
    let log = std::fs::read_to_string(cluster.node(3).folder().join("task.log")).unwrap();
    assert!(
        log.contains("database system is ready") && !log.contains("logical replication"),
        "{log}"
    );
    assert_eq!(cluster.node(3).value("show max_worker_processes").await, "9");
    let inherited = "select count(*) from pg_file_settings where name like 'archive%'";
    assert_eq!(cluster.node(3).agent_server().value(inherited).await, "0");
    assert_eq!(cluster.node(3).value("show work_mem").await, "7MB");
    let uses_slot = "select subenabled or subslotname is not null from pg_subscription";
    assert_eq!(cluster.node(3).agent_server().value(uses_slot).await, "f");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_debian_server_inherits_its_settings_and_sample_tables_are_opt_in() {
    let mut cluster = crate::cluster(1).await;
    let source = cluster.node(1);
    source.stop();
    attach_with_debian_layout(source);
    cluster.start().await;
    source.agent_server().sql(&format!("alter system set port = {}", source.server().port)).await;
    source.agent_server().sql("alter system set archive_mode = on").await;
    source.agent_server().sql("alter system set timezone = 'Europe/Oslo'").await;
    cluster.join(None);
    cluster.wait_ready().await;
    let copy = cluster.node(2);
    assert_eq!(copy.value("show timezone").await, "Europe/Oslo");
    copy.agent_server().sql("alter system reset timezone").await;
    let timezone = "select setting from pg_file_settings where name ilike 'timezone' and applied";
    assert_eq!(copy.agent_server().value(timezone).await, "Asia/Tokyo");
    assert_eq!(copy.value("show portal.name").await, "it's a\\b");
    assert_eq!(copy.value("show archive_mode").await, "off");
    assert_eq!(
        copy.agent_server().value("show shared_preload_libraries").await,
        "pg_stat_statements"
    );

    join_copy_of_archiving_node(&mut cluster).await;

    let copy = cluster.node(2);
    std::fs::create_dir(copy.folder().join("pgdata.before-reseed")).unwrap();
    crate::failover::says(&cluster, &["doctor"], "pgdata.before-reseed").await;

    let sample = "select count(*) from pg_tables where tablename in ('users', 'orders')";
    cluster.command(&["up", "--detach"]);
    let by_default = copy.value(sample).await;
    std::fs::remove_file(cluster.data().join("sample.done")).unwrap();
    cluster.command(&["up", "--detach", "--sample"]);
    let on_request = copy.value(sample).await;
    cluster.command(&["down"]);
    assert_eq!([by_default, on_request], ["0", "2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_another_superuser_and_a_latin1_file_is_copied() {
    let server = server(&format!("{GOOD}\nmax_prepared_transactions = 64")).await;
    let file = server.pgdata().join("postgresql.conf");
    let text = [std::fs::read(&file).unwrap(), b"\n# caf\xe9\n".to_vec()].concat();
    std::fs::write(file, text).unwrap();
    let mut cluster = attached(server.server(), "secret");
    cluster.node(1).start();
    eventually("the source is ready", NOTICED, async || cluster.node(1).ready().await).await;
    cluster.write_endpoint().sql("create table kept as select 1 as id").await;
    cluster.join(None);
    eventually("the copy is ready", NOTICED, async || cluster.node(2).ready().await).await;
    assert_eq!(cluster.node(2).value("table kept").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_correctly_configured_server_is_attached() {
    let server = server(GOOD).await;
    let cluster = attached(server.server(), "secret");
    let node = cluster.node(1);
    node.start();
    eventually("the attached node is ready", NOTICED, async || node.ready().await).await;
    let mut application = server.server().clone();
    (application.user, application.password) = ("synapsedb".to_owned(), "synapsedb".to_owned());
    application.database = "synapsedb".to_owned();
    application
        .sql("create table attached (id serial primary key); insert into attached default values")
        .await;
    assert_eq!(cluster.write_endpoint().value("select count(*) from attached").await, "1");
    // The agent's check for new databases survives the loss of its session.
    let commit = "set synchronous_commit = on; update attached set id = id";
    application.sql(commit).await;
    let detector = "from pg_stat_activity where application_name = 'synapsedb database detector'";
    server.server().sql(&format!("select pg_terminate_backend(pid) {detector}")).await;
    application.sql(commit).await;
    node.stop();
    // An attached server usually has the port that a managed server would use.
    let _occupied = std::net::TcpListener::bind(("127.0.0.1", node.server().port)).unwrap();
    cluster.command(&["up", "--detach"]);
    cluster.command(&["down"]);
    assert_eq!(
        application.value("select count(*) from attached").await,
        "1",
        "the server was stopped"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn too_few_replication_origins_are_reported() {
    let Some(programs) = crate::postgresql_18() else { return };
    let settings = format!("{GOOD}\nmax_active_replication_origins = 1");
    let server =
        Postgres::start("the attached server", &programs, &settings, "secret").await.unwrap();
    let cluster = attached(server.server(), "secret");
    complains(&cluster, &["max_active_replication_origins is 1, but must be at least 4"]).await;
}
