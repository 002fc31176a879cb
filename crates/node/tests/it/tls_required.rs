//! `tls.required` with managed servers, and `sslmode` with attached servers that have only `hostssl` lines.

use std::path::Path;
use std::process::{Command, Output};

use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::{Postgres, as_user};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};
use synapsedb_pg::{Config, client};

use crate::update::Supervised;
use crate::{NOTICED, attached, binary};

const HOSTSSL: &str = "hostssl all,replication all all scram-sha-256\n";
/// The agents share the endpoints, so this many connections reach each of them.
const CONNECTIONS: usize = 15;

fn text(output: Output) -> String {
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
}

fn psql(server: &Server, parameters: &str, sql: &str) -> String {
    let url = format!("{}?{parameters}", server.url());
    text(Command::new("psql").args(["-XqAt", &url, "-c", sql]).output().unwrap())
}

fn curl(node: &Node, scheme: &str, path: &str) -> String {
    let url = node.url(HttpPort::Raft, path).replacen("http", scheme, 1);
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "-w", " status=%{http_code}", &url, "--cacert"]);
    text(curl.arg(node.folder().join("tls/ca.crt")).output().unwrap())
}

async fn shows(expected: &str, read: impl Fn() -> String) {
    eventually(expected, NOTICED, async || {
        let found = read();
        if found.contains(expected) { Ok(()) } else { Err(found) }
    })
    .await;
}

fn insert_through_every_router(cluster: &Cluster, parameters: &str) {
    for _ in 0..CONNECTIONS {
        assert_eq!(
            psql(&cluster.write_endpoint(), parameters, "insert into kept default values"),
            ""
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_requires_tls_everywhere() {
    let supervised = Supervised::start(|_| {}).await;
    let cluster = &supervised.cluster;
    let verified =
        format!("sslmode=verify-full&sslrootcert={}/ca/ca.crt", cluster.data().display());
    let unencrypted = cluster.write_endpoint().session().await;
    let login =
        Config::from_url(&format!("{}?{verified}", cluster.write_endpoint().url())).unwrap();
    let encrypted = client::connect(&login).await.unwrap();
    cluster.command(&["config", "set", "tls.required", "true"]);
    insert_through_every_router(cluster, "sslmode=disable");
    for node in cluster.nodes().iter().rev() {
        node.configure("postgres.hba", vec!["host all all all scram-sha-256"]);
        cluster.command(&["update", "run", "--node", &node.number().to_string()]);
        insert_through_every_router(cluster, &verified);
    }
    assert!(unencrypted.rows("select 1").await.is_err());
    encrypted.batch_execute("select 1").await.unwrap();

    for endpoint in [cluster.read_endpoint(), cluster.write_endpoint()] {
        let error = psql(&endpoint, "sslmode=disable", "select 1");
        assert!(error.contains("connection requires TLS"), "{error}");
    }
    for node in cluster.nodes() {
        let error = psql(node.server(), "sslmode=disable", "select 1");
        assert!(error.contains("pg_hba.conf rejects"), "{error}");
        shows("rows=63", || psql(node.server(), &verified, "select 'rows=' || count(*) from kept"))
            .await;
        for path in ["/status", "/metrics", "/raft/status"] {
            assert!(curl(node, "http", path).contains("\"tls_required\""), "{path}");
            assert!(curl(node, "https", path).ends_with("status=200"), "{path}");
        }
        shows("status=200", || curl(node, "http", "/ready")).await;
    }
    let data = cluster.data().to_str().unwrap();
    shows("HEALTHY", || text(binary().run(&["status", "--data", data]))).await;
    assert_eq!(text(binary().run(&["psql", "--data", data, "--admin", "-Atc", "select 1"])), "1");

    cluster.command(&["node", "reseed", "3", "--yes"]);
    shows("rows=63", || {
        psql(cluster.node(3).server(), &verified, "select 'rows=' || count(*) from kept")
    })
    .await;

    // A renewed certificate reaches the server without a restart.
    let id = synapsedb_ops::layout::load(cluster.data()).unwrap().cluster_id.to_string();
    let (ca, out) = (format!("--ca={data}/ca"), format!("--out={data}/node-1/tls"));
    binary()
        .output(&[
            "cert",
            "issue",
            &ca,
            &out,
            "--cluster-id",
            &id,
            "--node=1",
            "--host=renewed.test",
        ])
        .unwrap();
    let renamed = format!("{verified}&host=renewed.test&hostaddr=127.0.0.1");
    shows("accepted", || psql(cluster.node(1).server(), &renamed, "select 'accepted'")).await;
}

/// Enables TLS with a self-signed certificate for `localhost`, created as in PostgreSQL's manual.
async fn allow_only_tls(server: &Postgres) {
    let mut openssl = as_user(Path::new("openssl"));
    openssl.args(
        "req -new -x509 -nodes -text -out server.crt -keyout server.key -subj /CN=localhost"
            .split(' '),
    );
    assert!(openssl.current_dir(server.pgdata()).output().unwrap().status.success());
    std::fs::write(server.pgdata().join("pg_hba.conf"), HOSTSSL).unwrap();
    server.server().sql("alter system set ssl = on").await;
    server.server().sql("select pg_reload_conf()").await;
    shows("no encryption", || psql(server.server(), "sslmode=disable", "select 1")).await;
}

/// Copies a server in the way that a node on another host does.
async fn copy_through_relay(server: &Postgres, to: &Path) {
    let root = server.pgdata().join("server.crt");
    let url = format!("{}?sslmode=verify-ca&sslrootcert={}", server.server().url(), root.display());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay = format!("postgresql://postgres:secret@{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let config = Config::from_url(&url).unwrap();
            tokio::spawn(async move {
                synapsedb_pg::relay::forward(&mut client, &config, &[].into()).await
            });
        }
    });
    let mut copy = Command::new("pg_basebackup");
    let output =
        copy.args(["-c", "fast", "--no-sync", "-d", &relay, "-D"]).arg(to).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Attaches a node, and returns the output of `agent --check`.
fn attach(node: &Node, server: &Postgres, host: &str, parameters: &str) -> String {
    let port = server.server().port;
    node.configure("postgres.mode", "attached");
    node.configure("postgres.password_file", "");
    node.configure(
        "postgres.url",
        format!("postgresql://postgres:secret@{host}:{port}/synapsedb?{parameters}"),
    );
    text(binary().run(&[
        "agent",
        "--check",
        "--config",
        node.folder().join("agent.toml").to_str().unwrap(),
    ]))
}

/// Attaches three nodes, one with each `sslmode`, after checking that unsuitable servers are rejected.
async fn attach_all(cluster: &Cluster) -> Vec<Postgres> {
    let mut servers = Vec::new();
    for (node, mode) in cluster.nodes().iter().zip(["require", "verify-ca", "verify-full"]) {
        let server = attached::server(attached::GOOD).await;
        let verifier =
            std::fs::read_to_string(node.folder().join("secrets/role.verifier")).unwrap();
        server.server().sql(&format!("alter role synapsedb password '{verifier}'")).await;
        let check = |host, parameters: &str, expected| {
            let output = attach(node, &server, host, parameters);
            assert!(output.contains(expected), "{host} {parameters}: {output}");
        };
        check("localhost", &format!("sslmode={mode}"), "ssl = off");
        allow_only_tls(&server).await;
        let root = format!("sslrootcert={}/server.crt", server.pgdata().display());
        check("localhost", "", "OK");
        check("localhost", "sslmode=verify-ca", "could not verify");
        check("localhost", "sslmode=verify-ca&sslrootcert=/missing.crt", "/missing.crt");
        check("127.0.0.1", &format!("sslmode=verify-full&{root}"), "could not verify");
        check("127.0.0.1", &format!("sslmode=verify-ca&{root}"), "OK");
        let root = if mode == "require" { "" } else { &root };
        check("localhost", &format!("sslmode={mode}&{root}"), "OK");
        let [planned, real] =
            [node.server(), server.server()].map(|server| format!("127.0.0.1:{}", server.port));
        for file in cluster.nodes().iter().map(|node| node.folder().join("agent.toml")) {
            std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace(&planned, &real))
                .unwrap();
        }
        node.configure("tls.required", true);
        servers.push(server);
    }
    servers
}

#[tokio::test(flavor = "multi_thread")]
async fn attached_servers_need_only_hostssl_lines() {
    let cluster = binary().lay_out(3);
    let servers = attach_all(&cluster).await;
    cluster.nodes().iter().for_each(Node::start);
    for node in cluster.nodes() {
        eventually("the node is ready", NOTICED, async || node.ready().await).await;
    }
    let endpoint = cluster.write_endpoint();
    let create = "create table kept (id serial primary key, v text default repeat('x', 500000))";
    assert_eq!(psql(&endpoint, "", create), "");
    insert_through_every_router(&cluster, "");
    for server in &servers {
        shows("rows=15", || {
            psql(server.server(), "dbname=synapsedb", "select 'rows=' || count(*) from kept")
        })
        .await;
    }
    cluster.command(&["backup", "now"]);
    copy_through_relay(&servers[0], &cluster.data().join("copy")).await;

    for server in [&endpoint, servers[0].server()] {
        let login = Config::from_url(&format!("{}?sslmode=require", server.url())).unwrap();
        let session = client::connect(&login).await.unwrap();
        let cancel = eventually("the statement is canceled", NOTICED, async || {
            Err(format!("{:?}", session.cancel().await))
        });
        tokio::select! {
            result = session.batch_execute("select pg_sleep(600)") => {
                assert_eq!(result.unwrap_err().code().unwrap().code(), "57014");
            }
            () = cancel => {}
        }
    }

    assert!(!curl(cluster.node(1), "https", "/status").contains("pg_hba.conf"));
    let rules = format!(
        "{HOSTSSL}hostnossl all all all reject\nhost all all all md5\nhost replication all all md5\n"
    );
    std::fs::write(servers[0].pgdata().join("pg_hba.conf"), rules).unwrap();
    let status = || text(binary().run(&["status", "--data", cluster.data().to_str().unwrap()]));
    shows("accepts unencrypted connections (line 4)", status).await;
}
