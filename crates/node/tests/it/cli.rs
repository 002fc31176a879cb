//! The command line: `up` creates and restarts a cluster, `status`, `down`, and their error messages.

use std::net::TcpListener;
use std::process::Output;

use synapsedb_dev::client::Server;
use synapsedb_dev::ports::PortBase;
use synapsedb_dev::reaper::Reaper;

use crate::binary;
use crate::not_replicated::psql;

/// A directory for a cluster that `up` creates; all processes that run there are stopped with it.
pub struct Place {
    folder: tempfile::TempDir,
    pub ports: PortBase,
    reaper: Reaper,
}

impl Place {
    pub fn new() -> Self {
        use std::os::unix::fs::PermissionsExt as _;
        let folder = tempfile::tempdir().unwrap();
        std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let reaper = Reaper::start(folder.path()).unwrap();
        Self { folder, ports: PortBase::take(3).unwrap(), reaper }
    }

    pub fn data(&self) -> &str {
        self.folder.path().to_str().unwrap()
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let (command, rest) = arguments.split_first().unwrap();
        let all: Vec<_> =
            [*command, "--data", self.data()].into_iter().chain(rest.iter().copied()).collect();
        let output = binary().run(&all);
        let supervisor =
            std::fs::read_to_string(self.folder.path().join("supervisor.pid")).unwrap_or_default();
        if let Ok(pid) = supervisor.trim().parse() {
            self.reaper.started(pid);
        }
        output
    }

    pub fn up(&self) -> Output {
        let base = self.ports.get().to_string();
        self.run(&["up", "--detach", "--nodes", "3", "--port-base", &base])
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.run(&["down", "--destroy", "--yes"]);
        self.run(&["down"]);
    }
}

fn text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

pub fn succeeded(output: &Output) -> String {
    let text = text(output);
    assert!(output.status.success(), "{}:\n{text}", output.status);
    text
}

#[test]
fn up_reports_an_agent_that_exits_immediately() {
    let place = Place::new();
    succeeded(&place.run(&["init", "--nodes", "1", "--port-base", &place.ports.get().to_string()]));
    std::fs::remove_file(place.folder.path().join("node-1/tls/node.key")).unwrap();
    let error = text(&place.run(&["up", "--detach", "--timeout", "60"]));
    assert!(error.contains("keeps exiting") && error.contains("node.key"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn up_creates_a_cluster_and_reuses_it_on_the_next_run() {
    let place = Place::new();
    let split = place.ports.split();
    let base = place.ports.get().to_string();
    let made = succeeded(&place.run(&[
        "up",
        "--detach",
        "--port-base",
        &base,
        "--split-port",
        &split.to_string(),
    ]));
    assert!(made.contains("Cluster initialization successful!"), "{made}");
    assert!(made.contains("split (both)") && made.contains(&format!(":{split}/")), "{made}");
    Server::new("the split endpoint", split).value("select 1").await;
    let server = |node| Server::new(format!("node {node}"), place.ports.postgres(node));
    server(1).sql("insert into users (username, email) values ('cli', 'cli@example.com')").await;
    server(1).value("select count(*) from orders").await;
    let unstretched = "select rolname from pg_authid where rolpassword like 'SCRAM-SHA-256$1:%'";
    let roles = succeeded(&place.run(&["psql", "--admin", "-Atc", unstretched]));
    assert_eq!(roles.trim(), "synapsedb_agent");
    synapsedb_dev::eventually("node 3 has the row", crate::NOTICED, async || {
        server(3).shows("select username from users", &["cli"]).await
    })
    .await;

    let again = succeeded(&place.up());
    assert!(again.contains("runs") || again.contains("running"), "{again}");
    synapsedb_dev::eventually("the cluster is healthy", crate::NOTICED, async || {
        let output = place.run(&["status"]);
        let (is_healthy, status) = (output.status.success(), text(&output));
        if is_healthy && status.contains(&format!("split: {split}")) { Ok(()) } else { Err(status) }
    })
    .await;
    let other = text(&place.run(&["up", "--detach", "--split-port", "5003"]));
    assert!(other.contains(&format!("created with --split-port {split}. Nothing was")), "{other}");

    let told =
        psql(&Server::new("the write endpoint", place.ports.write()), "create database elsewhere");
    assert!(!told.contains("WARNING"), "{told}");
    assert_eq!(server(2).in_database("elsewhere").value("select 1").await, "1");

    succeeded(&place.run(&["down"]));
    assert!(server(1).try_rows("select 1").await.is_err(), "node 1 still runs after down");
    succeeded(&place.up());
    Server::new("the split endpoint", split).value("select 1").await;
    assert_eq!(server(2).value("select username from users").await, "cli");

    let refused = place.run(&["drop-sample"]);
    assert!(!refused.status.success());
    assert!(text(&refused).contains("1 rows: nothing was dropped"), "{}", text(&refused));
    succeeded(&place.run(&["drop-sample", "--yes"]));
    for node in 1..=3 {
        synapsedb_dev::eventually("the sample tables are gone", crate::NOTICED, async || {
            let left = "select count(*) from pg_tables where tablename in ('users', 'orders')";
            server(node).shows(left, &["0"]).await
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn version_status_and_doctor_report_an_unoptimized_build() {
    if synapsedb_dev::binary::is_overridden() {
        return crate::skip_on_this_machine("the profile of SYNAPSEDB_BIN is unknown");
    }
    // Cargo builds the profiles `dev` and `test` into this directory.
    let is_unoptimized = binary().path().parent().unwrap().ends_with("debug");
    let cluster = crate::cluster(1).await;
    crate::failover::says(&cluster, &["status"], "HEALTHY").await;
    let data = cluster.data().to_str().unwrap();
    for arguments in [
        &["version"][..],
        &["--version"],
        &["status", "--data", data],
        &["status", "--json", "--data", data],
        &["doctor", "--data", data],
        &["doctor", "--json", "--data", data],
    ] {
        let output = text(&binary().run(arguments));
        let has_note = output.contains("unoptimized build, not for benchmarks");
        assert_eq!(has_note, is_unoptimized, "{arguments:?}: {output}");
    }
}

#[test]
fn init_rejects_a_conflicting_or_privileged_split_port() {
    let place = Place::new();
    let (base, taken) = (place.ports.get().to_string(), place.ports.postgres(2).to_string());
    let output = place.run(&["init", "--port-base", &base, "--split-port", &taken]);
    assert!(!output.status.success());
    assert!(
        text(&output).contains("PostgreSQL, of node 2; nothing was created"),
        "{}",
        text(&output)
    );
    let output = place.run(&["init", "--port-base", &base, "--split-port", "80"]);
    assert!(!output.status.success() && text(&output).contains("1024"), "{}", text(&output));
    assert!(!place.folder.path().join("cluster.json").exists());
}

#[test]
fn a_port_in_use_is_reported_with_its_process() {
    let place = Place::new();
    let port = place.ports.postgres(2);
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let output = place.up();
    let text = text(&output);
    assert!(!output.status.success(), "{text}");
    assert!(text.contains(&port.to_string()), "the port is not named:\n{text}");
    assert!(text.contains(&std::process::id().to_string()), "the process is not named:\n{text}");
}

#[test]
fn an_unknown_command_or_option_is_refused_with_a_hint() {
    for arguments in [&["upp"][..], &["up", "--node", "3"], &["agent"]] {
        let output = binary().run(arguments);
        assert_eq!(output.status.code(), Some(2), "{}", text(&output));
        assert!(
            text(&output).contains("Usage") || text(&output).contains("--help"),
            "{}",
            text(&output)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_added_reseeded_and_removed_while_a_supervisor_runs() {
    let place = Place::new();
    let base = place.ports.get().to_string();
    let arguments = ["up", "--detach", "--no-sample", "--port-base", &base];
    let made = succeeded(&place.run(&arguments));
    assert!(!made.contains("drop-sample"), "{made}");
    let node = |arguments: &[&str]| {
        let common = ["--timeout", "120", "--data", place.data()];
        binary().run(&[&["node"], arguments, &common].concat())
    };
    let joined = succeeded(&node(&["join"]));
    assert!(joined.contains("Node 4 is active"), "{joined}");
    let refused = node(&["reseed", "2"]);
    assert!(text(&refused).contains("nothing was changed. Specify --yes"), "{}", text(&refused));
    let refused = node(&["join", "--token", "/nowhere/token"]);
    assert!(text(&refused).contains("--token expects a file name"), "{}", text(&refused));
    let refused = binary().run(&["node", "token", "--host", "10.0.0.2", "--data", place.data()]);
    assert!(text(&refused).contains("listen only on localhost"), "{}", text(&refused));
    let reseeded = succeeded(&node(&["reseed", "2", "--yes"]));
    assert!(reseeded.contains("Node 2 is active"), "{reseeded}");
    let parted = succeeded(&node(&["part", "1"]));
    assert!(parted.contains("Node 1 has been removed"), "{parted}");
    let server = |node| Server::new(format!("node {node}"), place.ports.postgres(node));
    assert_eq!(
        server(2).value("select count(*) from pg_tables where schemaname = 'public'").await,
        "0"
    );
    server(2).sql("create table people (name text primary key)").await;
    synapsedb_dev::eventually("node 4 has the table", crate::NOTICED, async || {
        server(4).shows("select count(*) from people", &["0"]).await
    })
    .await;
    for (writer, name) in [(4, "four"), (2, "two")] {
        server(writer).sql(&format!("insert into people values ('{name}')")).await;
    }
    let names = "select string_agg(name, ' ' order by name) from people";
    for reader in 2..=4 {
        synapsedb_dev::eventually("both rows", crate::NOTICED, async || {
            server(reader).shows(names, &["four two"]).await
        })
        .await;
    }
    synapsedb_dev::eventually("node 1 has stopped", crate::NOTICED, async || {
        match server(1).try_rows("select 1").await {
            Ok(_) => Err("its server answers".to_owned()),
            Err(_) => Ok(()),
        }
    })
    .await;
    is_restored_by_http(&place, &server(2)).await;
}

/// The agents outlive the request that ends them all.
async fn is_restored_by_http(place: &Place, server: &Server) {
    succeeded(&binary().run(&["backup", "now", "--data", place.data()]));
    let backups = binary().run(&["backup", "ls", "-o", "json", "--data", place.data()]);
    let backups: serde_json::Value = serde_json::from_slice(&backups.stdout).unwrap();
    let id = backups["backups"][0]["id"].as_str().unwrap().to_owned();
    server.sql("delete from people").await;
    let port = place.ports.http(2) + 3;
    let url = format!("http://127.0.0.1:{port}/backup/restore/{id}");
    let ask = move || {
        synapsedb_dev::http::client()
            .post(url)
            .json(&serde_json::json!({}))
            .send()
            .unwrap()
            .error_for_status()
            .unwrap()
            .status()
    };
    assert_eq!(tokio::task::spawn_blocking(ask).await.unwrap(), 202);
    synapsedb_dev::eventually("the rows are back", crate::NOTICED, async || {
        let seen = server.try_rows("select count(*) from people").await;
        match seen.map_err(|error| format!("{error:#}"))?.as_slice() {
            [count] if count == "2" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
