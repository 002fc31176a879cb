//! The cluster configuration: validation, overrides, pending restarts, rollback, inheritance, and `doctor`.

use std::fs;

use serde_json::{Value, json};
use synapsedb_dev::postgres::{as_user, programs};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};
use synapsedb_ops::config::{AgentConfig, Inheritance, inherit_from_backup};
use synapsedb_ops::layout;

use crate::attached::{GOOD, attached, server};
use crate::{NOTICED, binary, cluster};

/// Passes PostgreSQL's checks, but exceeds the memory that any host can map.
const TOO_MANY_LOCKS: [&str; 2] = ["max_pred_locks_per_transaction", "2000000000"];

fn run(cluster: &Cluster, arguments: &[&str]) -> std::process::Output {
    binary().run(&[arguments, &["--data", cluster.data().to_str().unwrap()]].concat())
}

fn set(cluster: &Cluster, arguments: &[&str]) -> String {
    cluster.command(&[&["config", "set"], arguments].concat())
}

fn assert_refused(cluster: &Cluster, arguments: &[&str], expected: &str) {
    let output = run(cluster, arguments);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(expected), "{arguments:?}: {error}");
}

async fn shows(node: &Node, parameter: &str, value: &str) {
    eventually(parameter, NOTICED, async || {
        node.shows(&format!("show {parameter}"), &[value]).await
    })
    .await;
}

/// Waits for the rollback of a key, and returns the configuration.
async fn rolled_back(node: &Node, key: &str) -> Value {
    eventually("the change is rolled back", NOTICED, async || {
        node.ready().await?;
        let config = node.http(HttpPort::Raft, "/config").await;
        let is_clean =
            |node: &Value| node["pending_restart"] == json!([]) && node["problems"] == json!([]);
        let is_done = config["rollback"].as_str().is_some_and(|text| text.contains(key))
            && config["nodes"].as_array().unwrap().iter().all(is_clean);
        is_done.then_some(()).ok_or(config.to_string())
    })
    .await;
    node.http(HttpPort::Raft, "/config").await
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_validated_applied_rolled_back_and_inherited() {
    let mut cluster = cluster(3).await;
    invalid_changes_are_refused(&cluster).await;
    the_pool_mode_of_existing_pools_changes(&cluster).await;
    changes_reach_a_node_that_was_down(&cluster).await;
    failed_starts_are_rolled_back(&cluster).await;
    doctor_commands_resolve_findings(&cluster);
    a_joining_node_inherits_settings_and_key(&mut cluster).await;
}

async fn the_pool_mode_of_existing_pools_changes(cluster: &Cluster) {
    let session = cluster.write_endpoint().session().await;
    for (mode, allows_blocks) in [("statement", false), ("transaction", true)] {
        set(cluster, &[&format!("router.pool_mode={mode}")]);
        eventually(mode, NOTICED, async || {
            for _ in 0..20 {
                let result = cluster.write_endpoint().session().await.rows("begin").await;
                if result.is_ok() != allows_blocks {
                    return Err(format!("{result:?}"));
                }
            }
            Ok(())
        })
        .await;
    }
    session.rows("select").await.unwrap();
}

async fn invalid_changes_are_refused(cluster: &Cluster) {
    for (setting, expected) in [
        ("work_mem=64mb", "Valid units"),
        ("wrok_mem=64MB", "unrecognized configuration parameter"),
        ("superuser_reserved_connections=900", "max_connections"),
        ("max_wal_senders=0", "at least 16"),
        ("router.pool_sze=5", "did you mean `pool_size`"),
        ("router.pool_size=many", "expected an integer"),
        ("gossip.probe_rtt_ms=300", "must be below gossip.probe_period_ms"),
        ("gossip.heartbeat_ms=1000", "4 times gossip.heartbeat_ms"),
        ("router.clients_max=0", "refuse all clients"),
        ("auto_explain.log_analyze=on", "write postgres.settings.auto_explain"),
        ("Archive_Command=true", "cannot be set over HTTP"),
        ("session_preload_libraries=auto_explain", "cannot be set over HTTP"),
        ("application_name=one\ntwo", "single line"),
        ("postgres={ bin_dir = \"/opt\" }", "individually"),
        ("postgres.bin_dir=/opt", "only in agent.toml"),
        ("operations.start_command=true", "only in agent.toml"),
        ("backup.keyfile=/etc/key", "did you mean `key_file`?"),
        ("backup.key_file=/nonexistent/key", "does not exist"),
    ] {
        assert_refused(cluster, &["config", "set", "jit=off", setting], expected);
    }
    assert_eq!(cluster.node(1).http(HttpPort::Raft, "/config").await["version"], 0);
}

async fn changes_reach_a_node_that_was_down(cluster: &Cluster) {
    cluster.node(3).stop();
    let printed = set(cluster, &["work_mem", "9MB", "router.pool_size=7", "log_temp_files", "-1"]);
    assert!(
        printed.contains("Node 2: in effect") && printed.contains("Node 3: no response"),
        "{printed}"
    );
    assert_refused(cluster, &["config", "set", "work_mem=lots", "--node", "3"], "work_mem");
    set(cluster, &["work_mem=11MB", "--node", "3"]);
    shows(cluster.node(2), "work_mem", "9MB").await;
    cluster.start().await;
    shows(cluster.node(3), "work_mem", "11MB").await;
    assert!(
        !cluster.node(1).http(HttpPort::Raft, "/raft/status").await.to_string().contains("9MB")
    );

    let file = cluster.data().join("edited.toml");
    let edited =
        cluster.command(&["config", "show"]).replace("work_mem = \"11MB\"", "enable_sort = false");
    fs::write(&file, format!("\u{feff}{}", edited.replace('\n', "\r\n"))).unwrap();
    cluster.command(&["config", "edit", "--file", file.to_str().unwrap()]);
    shows(cluster.node(3), "work_mem", "9MB").await;
    shows(cluster.node(3), "enable_sort", "off").await;
}

async fn failed_starts_are_rolled_back(cluster: &Cluster) {
    let node = cluster.node(3);
    let before = node.http(HttpPort::Raft, "/config").await;
    let printed = set(cluster, &TOO_MANY_LOCKS);
    assert!(printed.contains("Node 3: pending restart: max_pred_locks"), "{printed}");
    node.stop();
    node.start();
    assert_eq!(rolled_back(node, TOO_MANY_LOCKS[0]).await["settings"], before["settings"]);

    // The contents of this file are read only at startup.
    let empty = cluster.data().join("empty.crt");
    fs::write(&empty, "").unwrap();
    let file = format!("router.tls_client_ca_file={}", empty.display());
    set(cluster, &["router.client_certificates=allow", &file]);
    node.stop();
    node.refuses_to_start(NOTICED);
    node.start();
    assert_eq!(rolled_back(node, "tls_client_ca_file").await["settings"], before["settings"]);
}

fn doctor_commands_resolve_findings(cluster: &Cluster) {
    let doctor = || {
        let output = run(cluster, &["doctor"]);
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    set(cluster, &["autovacuum=off", "work_mem=1TB"]);
    let printed = doctor();
    for expected in
        ["default password (nodes 1, 2, 3)", "tls.required true", "contains no backup", "one host"]
    {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    for name in ["autovacuum", "work_mem"] {
        let mut commands =
            printed.lines().filter_map(|line| line.trim().strip_prefix("synapsedb config set "));
        let command = commands.find(|command| command.starts_with(name)).expect(&printed);
        set(cluster, &command.split(' ').collect::<Vec<_>>());
        assert!(!doctor().contains(name));
    }
    assert!(set(cluster, &["tls.required", "true"]).contains("pending restart: tls.required"));
    cluster.command(&["config", "unset", "tls.required"]);
}

async fn a_joining_node_inherits_settings_and_key(cluster: &mut Cluster) {
    let key = cluster.data().join("backup.key");
    fs::write(&key, "ab".repeat(32)).unwrap();
    cluster.node(1).configure("backup.key_file", key.to_str().unwrap());
    assert_refused(cluster, &["backup", "now", "--node", "2"], "node 2 has no key");
    cluster.node(2).configure("backup.store", cluster.data().join("other").to_str().unwrap());
    assert_refused(cluster, &["backup", "now", "--node", "2"], "synapsedb update run");

    cluster.node(1).configure("postgres.settings.geqo_effort", 7);
    set(cluster, &["postgres.shared_buffers_mb=40"]);
    cluster.join(Some(1));
    cluster.wait_ready().await;
    shows(cluster.node(4), "shared_buffers", "40MB").await;
    shows(cluster.node(4), "geqo_effort", "7").await;
    let printed = cluster.command(&["config", "get", "backup", "--node", "4"]);
    assert!(printed.contains(key.to_str().unwrap()) && !printed.contains("pending"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attached_server_is_configured_and_a_reverted_setting_is_not_applied_again() {
    let postgres = server(GOOD).await;
    let (server, auto_conf) = (postgres.server(), postgres.pgdata().join("postgresql.auto.conf"));
    let shows = async |name: &str, value: &str| {
        eventually(name, NOTICED, async || server.shows(&format!("show {name}"), &[value]).await)
            .await;
    };
    server.sql("alter system set work_mem = '5MB'").await;
    let cluster = attached(server, "secret");
    let node = cluster.node(1);
    node.start();
    eventually("the node is ready", NOTICED, async || node.ready().await).await;
    assert_refused(&cluster, &["config", "set", "tls.required=on"], "could not use its server");
    let original = fs::read_to_string(&auto_conf).unwrap();
    assert_refused(&cluster, &["config", "set", "geqo=off", "shared_buffers=1gb"], "Valid units");
    assert!(!fs::read_to_string(&auto_conf).unwrap().contains("geqo"));
    let printed = set(
        &cluster,
        &[
            "work_mem=9MB",
            "search_path=\"$user\", \"a,B\", Public",
            "postgres.settings.app.name=it's",
        ],
    );
    assert!(printed.contains("Node 1: in effect"), "{printed}");
    shows("search_path", "\"$user\", \"a,B\", public").await;
    shows("app.name", "it's").await;
    assert!(set(&cluster, &TOO_MANY_LOCKS).contains("pending restart"));

    // This is what the supervisor of a container does after a failed start.
    node.stop();
    fs::write(&auto_conf, original).unwrap();
    let mut restart = as_user(&programs(None).unwrap().join("pg_ctl"));
    restart
        .args(["restart", "-s", "-D"])
        .arg(postgres.pgdata())
        .arg("-l")
        .arg(postgres.pgdata().join("restart.log"));
    assert!(restart.status().unwrap().success());
    node.start();
    rolled_back(node, TOO_MANY_LOCKS[0]).await;
    assert!(!fs::read_to_string(&auto_conf).unwrap().contains(TOO_MANY_LOCKS[0]));
    shows("work_mem", "9MB").await;
    cluster.command(&["config", "unset", "work_mem"]);
    shows("work_mem", "5MB").await;
}

#[test]
fn config_check_validates_parameters_with_postgres() {
    let cluster = binary().lay_out(1);
    let (node, file) = (cluster.node(1), cluster.node(1).folder().join("agent.toml"));
    let check = || {
        String::from_utf8(binary().run(&["config", "check", file.to_str().unwrap()]).stdout)
            .unwrap()
    };
    node.configure("postgres.settings.jit", false);
    node.configure("postgres.settings.random_page_cost", 1.1);
    node.configure("postgres.settings.auto_explain.log_min_duration", 100);
    assert_eq!(check(), "OK\n");
    node.configure("postgres.settings.work_mem", "64mb");
    assert!(check().contains("Valid units"), "{}", check());
}

#[test]
fn a_host_without_the_key_file_uses_an_inherited_copy() {
    let cluster = binary().lay_out(2);
    let (key, file) =
        (cluster.data().join("key"), |node| cluster.node(node).folder().join("agent.toml"));
    fs::write(&key, "ab".repeat(32)).unwrap();
    cluster.node(1).configure("backup.key_file", key.to_str().unwrap());
    let inheritance = Inheritance::of(&file(1)).unwrap();
    fs::write(&key, "cd".repeat(32)).unwrap();
    assert!(
        inheritance
            .install(&file(2))
            .unwrap_err()
            .to_string()
            .contains("not the cluster's backup key")
    );
    fs::remove_file(&key).unwrap();
    inheritance.install(&file(2)).unwrap();
    let config = AgentConfig::load(&file(2)).unwrap();
    assert_eq!(fs::read_to_string(config.backup.key_file.unwrap()).unwrap(), "ab".repeat(32));
    assert_eq!((config.node.id, config.postgres.port), (2, cluster.node(2).server().port));
}

#[test]
fn a_restored_cluster_gets_the_store_the_key_and_the_portable_settings() {
    let cluster = binary().lay_out(2);
    let key = cluster.data().join("key");
    fs::write(&key, "ab".repeat(32)).unwrap();
    let recorded = [
        ("backup.store", "/old"),
        ("postgres.settings.work_mem", "9MB"),
        ("postgres.settings.shared_preload_libraries", "auto_explain"),
        ("postgres.settings.shared_buffers", "7TB"),
        ("postgres.settings.archive_command", "true"),
    ];
    let recorded = recorded.map(|(key, value)| (key.to_owned(), format!("'{value}'"))).into();
    let used = synapsedb_backup::Config {
        store: "/new".to_owned(),
        key_file: Some(key),
        ..Default::default()
    };
    let notes =
        inherit_from_backup(&layout::load(cluster.data()).unwrap(), &recorded, &used).unwrap();
    assert_eq!(notes.len(), 2, "{notes:?}");
    let config = AgentConfig::load(&cluster.node(2).folder().join("agent.toml")).unwrap();
    assert_eq!(config.backup, used);
    assert_eq!(
        Vec::from_iter(config.postgres.settings.keys()),
        ["shared_preload_libraries", "work_mem"]
    );
}
