//! Admission at the endpoints: changes of roles, host rules, the log of failed logins, and overload.

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, Node, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::router_transparency::wire::{self, Wire};
use crate::{NOTICED, binary, failover};

const ADMITTED: &str = "admitted";
const CONSOLE: &str = "synapsedb_admin";

fn as_role(server: &Server, user: &str, password: &str) -> Server {
    Server { user: user.into(), password: password.into(), keeps_sessions: false, ..server.clone() }
}

fn as_admin(cluster: &Cluster, server: &Server) -> Server {
    let password = std::fs::read_to_string(cluster.node(1).folder().join("secrets/admin.password"));
    as_role(server, "synapsedb_admin", password.unwrap().trim())
}

/// Asserts that a login is [`ADMITTED`], or fails with an error that contains `expected`.
async fn assert_login(server: &Server, parameters: &[(&str, &str)], expected: &str) {
    let (wire, lines) = Wire::login(server, parameters).await;
    let outcome = if wire.status == b'I' { ADMITTED.to_owned() } else { lines.join("\n") };
    let Server { name, user, .. } = server;
    assert!(
        outcome.contains(expected),
        "{user} at {name}, {parameters:?}: expected {expected}, got {outcome}"
    );
}

/// Logs in at every router, the primary's last.
async fn assert_logins(cluster: &Cluster, user: &str, password: &str, expected: &str) {
    for node in [3, 2, 1] {
        assert_login(&as_role(&failover::router(cluster, node), user, password), &[], expected)
            .await;
    }
}

/// Runs a query in a new session of the read endpoint on one node.
async fn value_on(server: &Server, node: u16, sql: &str) -> String {
    let route = format!("node {node}");
    let (mut wire, lines) = Wire::login(server, &[("synapsedb.route", &route)]).await;
    assert_eq!(wire.status, b'I', "{lines:?}");
    wire.value(sql).await
}

async fn single_node(configure: impl Fn(&Node)) -> Cluster {
    let cluster = binary().lay_out(1);
    cluster.switch_split_on();
    configure(cluster.node(1));
    cluster.start().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn role_changes_apply_to_the_next_login() {
    let cluster = failover::cluster(|node| {
        failover::tolerate_silence(node);
        node.configure("router.startup_timeout_ms", 120_000);
        node.configure("router.read_wait_ms", 60_000);
    })
    .await;
    let admin = as_admin(&cluster, &failover::router(&cluster, 1));
    admin.sql("revoke connect on database synapsedb from public").await;
    admin.sql("create role team; grant connect on database synapsedb to team").await;
    for (sql, user, password, expected) in [
        ("create role ann login password 'a' in role team", "ann", "a", ADMITTED),
        ("alter role ann password 'b'", "ann", "a", "C=28P01"),
        ("do $$ begin execute 'alter' || ' role ann password ''c'''; end $$", "ann", "c", ADMITTED),
        ("alter role ann nologin", "ann", "c", "C=28000"),
        ("alter role ann login", "ann", "c", ADMITTED),
        ("alter role ann valid until '2001-01-01'", "ann", "c", "C=28P01"),
        ("alter role ann valid until 'infinity'", "ann", "c", ADMITTED),
        ("revoke team from ann", "ann", "c", "C=42501"),
        ("grant team to ann", "ann", "c", ADMITTED),
        ("revoke connect on database synapsedb from team", "ann", "c", "C=42501"),
        ("grant connect on database synapsedb to team", "ann", "c", ADMITTED),
        ("alter role ann rename to bea", "ann", "c", "C=28P01"),
        ("select", "bea", "c", ADMITTED),
        ("drop role bea", "bea", "c", "C=28P01"),
    ] {
        eprintln!("{sql}");
        admin.sql(sql).await;
        assert_logins(&cluster, user, password, expected).await;
    }
    changes_apply_on_every_node(&cluster, &admin).await;
    a_recreated_role_inherits_nothing(&cluster, &admin).await;
}

async fn changes_apply_on_every_node(cluster: &Cluster, admin: &Server) {
    let reader = as_role(&cluster.read_endpoint(), "cat", "a");
    admin.in_database("postgres").sql("create role cat login password 'a' in role team").await;
    assert_eq!(value_on(&reader, 3, "select session_user").await, "cat");
    for (target, value) in [("database synapsedb", "5MB"), ("role cat", "6MB")] {
        admin.sql(&format!("alter {target} set work_mem = '{value}'")).await;
        assert_eq!(value_on(&reader, 3, "show work_mem").await, value);
    }
    // The read endpoint also commits on nodes other than the primary.
    value_on(&reader, 2, "alter role cat password 'b'").await;
    assert_logins(cluster, "cat", "a", "C=28P01").await;
    assert_logins(cluster, "cat", "b", ADMITTED).await;
}

async fn a_recreated_role_inherits_nothing(cluster: &Cluster, admin: &Server) {
    let router = failover::router(cluster, 2);
    let (mut old, _) = Wire::login(&as_role(&router, "cat", "b"), &[]).await;
    old.value("select 1").await;
    admin.sql("drop role cat; create role cat login password 'c' in role team").await;
    let (mut new, _) = Wire::login(&as_role(&router, "cat", "c"), &[]).await;
    assert_eq!(new.value("select session_user").await, "cat");
    let lines = old.answer(1).await;
    assert!(lines[0].contains("C=57P01"), "{lines:?}");

    // The connections are closed although a client remains.
    admin.sql("drop role cat").await;
    cluster.all_show("select count(*) from pg_roles where rolname = 'cat'", &["0"]).await;
    let orphans =
        "select count(*) from pg_stat_activity where usesysid is not null and usename is null";
    cluster.all_show(orphans, &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_on_a_lagging_node_use_the_roles_of_the_primary_while_it_is_reachable() {
    let cluster = failover::cluster(failover::tolerate_silence).await;
    failover::pause(&cluster).await;
    let primary = cluster.node(1).agent_server();
    primary.sql("create role ann login password 'a'; create role bea login password 'a'").await;
    cluster.all_show("select count(*) from pg_roles where rolname in ('ann', 'bea')", &["2"]).await;
    let blocker = cluster.node(3).session().await;
    blocker.rows("begin; lock table counted").await.unwrap();
    primary.sql("update counted set v = 1").await;
    primary.sql("alter role ann password 'b'; alter role bea nologin").await;

    let router = failover::router(&cluster, 3);
    assert_login(&as_role(&router, "ann", "a"), &[], "C=28P01").await;
    assert_login(&as_role(&router, "ann", "b"), &[], ADMITTED).await;
    assert_login(&as_role(&router, "bea", "a"), &[], "C=28000").await;
    assert_login(&as_role(cluster.node(3).server(), "bea", "a"), &[], ADMITTED).await;

    blocker.rows("commit").await.unwrap();
    cluster.all_show("select rolcanlogin from pg_roles where rolname = 'bea'", &["f"]).await;
    cluster.node(1).stop();
    assert_login(&as_role(&cluster.read_endpoint(), "ann", "a"), &[], "C=28P01").await;
    let reader = as_role(&cluster.read_endpoint(), "ann", "b");
    eventually("the other nodes serve the role", NOTICED, async || {
        reader.shows("select 1", &["1"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_rules_apply_at_every_endpoint() {
    let rules = vec![
        "host all +banned all reject",
        "host all all 203.0.113.0/24 reject",
        "hostssl all secure all scram-sha-256",
        "host replication standby all scram-sha-256",
        "host synapsedb,synapsedb_admin synapsedb,ann 127.0.0.1/32 scram-sha-256",
    ];
    let cluster = single_node(|node| {
        node.configure("router.hba", rules.clone());
        node.configure("router.proxy_protocol_from", vec!["127.0.0.1"]);
    })
    .await;
    let (node, write) = (cluster.node(1), cluster.write_endpoint());
    let roles = "create role banned; create role team in role banned; create role ann superuser login password 'a';
        create role secure login password 'a'; create role standby replication login password 'a'";
    node.agent_server().sql(roles).await;
    let (ann, console) = (as_role(&write, "ann", "a"), write.in_database(CONSOLE));
    assert_login(&ann, &[], ADMITTED).await;
    node.agent_server().sql("grant team to ann").await;
    let rejected =
        r#"pg_hba.conf rejects connection for host "127.0.0.1", user "ann", database "synapsedb"#;
    for server in [&write, &cluster.read_endpoint(), &cluster.split_endpoint(), &console] {
        assert_login(&as_role(server, "ann", "a"), &[], rejected).await;
        assert_login(server, &[], ADMITTED).await;
    }
    assert_login(&ann, &[("replication", "database")], rejected).await;
    assert!(node.log().contains(r#"reason="hba" sqlstate="28000" detail="rejected by line 1 of"#));

    // Only the router's errors mention the key.
    assert_login(&write, &[("replication", "true")], "router.hba").await;
    assert_login(&write, &[("database", "postgres")], "router.hba").await;
    assert_login(&as_role(&write, "standby", "a"), &[("replication", "FAL")], "router.hba").await;
    assert_login(&as_role(&console, "standby", "a"), &[("replication", "on")], "router.hba").await;
    let secure = as_role(&write, "secure", "a");
    assert_login(&secure, &[], r#"user "secure", database "synapsedb", no encryption"#).await;
    let url = format!("{}?sslmode=require", secure.url());
    let psql = std::process::Command::new("psql").args([&url, "-Xc", "select"]).output().unwrap();
    assert!(psql.status.success(), "{psql:?}");

    let mut proxied = connect(&write).await;
    proxied.write_all(b"PROXY TCP4 203.0.113.7 127.0.0.1 4711 5002\r\n").await.unwrap();
    proxied.write_all(b"\0\0\0\x18\0\x03\0\0user\0synapsedb\0\0").await.unwrap();
    assert!(response(proxied).await.contains(r#"rejects connection for host "203.0.113.7""#));

    let (mut operator, _) = Wire::login(&console, &[]).await;
    node.configure(
        "router.hba",
        vec!["host all all all scram-sha-256", "host all all 10.0.0.0/33 reject"],
    );
    let lines = operator.query("reload").await;
    assert!(lines[0].starts_with("E ") && lines[0].contains("line 2"), "{lines:?}");
    assert_login(&ann, &[], rejected).await;
    node.configure("router.hba", Vec::<String>::new());
    operator.value("reload").await;
    assert_login(&ann, &[], ADMITTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_logins_are_logged_at_a_bounded_rate() {
    let cluster = single_node(|node| node.configure("router.failed_login_delay_ms", 0)).await;
    let (node, write) = (cluster.node(1), cluster.write_endpoint());
    assert_login(&as_role(&write, "two\n\"lines", "hunter2"), &[], "C=28P01").await;
    assert_login(&write, &[("work_mem", "hunter2")], "C=22023").await;
    let log = node.log();
    let entry = r#"login failed role="two\n\"lines" database="synapsedb" address="127.0.0.1" endpoint="write""#;
    assert!(log.contains(&format!("{entry} reason=\"password\"")), "{log}");
    assert!(log.contains(r#"sqlstate="22023""#) && !log.contains("hunter2"), "{log}");

    let nameless = as_role(&write, "", "");
    for _ in 0..300 {
        assert_login(&nameless, &[], "C=28000").await;
    }
    eventually("the suppressed entries are counted", NOTICED, async || {
        node.log().contains("suppressed").then_some(()).ok_or_else(|| node.log_tail())
    })
    .await;
    assert!(node.log().matches("login failed role=").count() < 300);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_low_file_limit_rejects_only_the_excess_clients() {
    let cluster = single_node(|node| node.configure("router.startup_timeout_ms", 600_000)).await;
    let (node, write) = (cluster.node(1), cluster.write_endpoint());
    let agent = Pid::from_raw(node.agent_pid().unwrap() as i32).unwrap();
    // This allows 72 clients, and 64 connections without a startup packet.
    prlimit(Some(agent), Resource::Nofile, Rlimit { current: Some(512), maximum: Some(512) })
        .unwrap();
    let mut silent = Vec::new();
    for _ in 0..600 {
        silent.push(connect(&write).await);
    }
    let mut clients = Vec::new();
    for _ in 0..80 {
        match Wire::login(&write, &[]).await {
            (wire, _) if wire.status == b'I' => clients.push(wire),
            (_, lines) => assert!(lines[0].contains("C=53300"), "{lines:?}"),
        }
    }
    assert_eq!(clients.len(), 72);
    assert!(response(silent.pop().unwrap()).await.contains("53300"));

    let client = &mut clients[0];
    client.value("create table loaded (id int primary key); insert into loaded values (1)").await;
    let (pid, key) = (client.pid, client.key.clone());
    let cancel = async {
        let sleeping = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
        cluster.all_show(sleeping, &["1"]).await;
        wire::cancel(write.port, pid, &key).await;
    };
    let (lines, ()) = tokio::join!(client.query("select pg_sleep(600)"), cancel);
    assert!(lines.iter().any(|line| line.contains("C=57014")), "{lines:?}");
    assert!(!node.log().contains("Too many open files"), "{}", node.log_tail());
}

async fn connect(server: &Server) -> TcpStream {
    TcpStream::connect(("127.0.0.1", server.port)).await.unwrap()
}

/// Everything that the router sends until it closes the connection.
async fn response(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    tokio::time::timeout(NOTICED, stream.read_to_end(&mut bytes)).await.unwrap().unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}
