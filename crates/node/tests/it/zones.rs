//! Runs the commands of `docs/three-zones.md` on separate hosts, and checks zones and backups between its sections.

use std::path::Path;
use std::process::Stdio;

use serde_json::Value;
use synapsedb_dev::client::Session;
use synapsedb_dev::eventually;
use synapsedb_dev::machines::{HostCluster, PASSWORD, address};

use crate::NOTICED;

const PURCHASES: &str = "select count(*) from purchases";
const NODE: &str = "select node from synapsedb.node";

#[tokio::test(flavor = "multi_thread")]
async fn the_three_zone_walkthrough_works() {
    let Some(hosts) = crate::hosts(4) else { return };
    run_section(&hosts, "Create the cluster").await;
    await_labels(&hosts, "1:a:200 2:b:150 3:c:100").await;
    reads_stay_in_their_zone(&hosts).await;
    zones_change_without_a_restart(&hosts).await;
    eventually("a healthy status warns about the backups", NOTICED, async || {
        let output = hosts.try_run(2, &["status"]).await?;
        let has_warning = output.contains("the newest backup exists only on 10.");
        (has_warning && output.contains("ZONE")).then_some(()).ok_or(output)
    })
    .await;

    run_section(&hosts, "Share the backup store").await;
    assert_eq!(status(&hosts).await["warnings"], serde_json::json!([]));

    hosts.write_endpoint(1).sql("insert into purchases values (1001)").await;
    hosts.power_off(&[1]);
    await_labels(&hosts, "1:a:200 2:b:150 3:c:100").await;
    run_section(&hosts, "Replace a lost host").await;
    await_labels(&hosts, "2:b:150 3:c:100 4:a:200").await;
    assert_eq!(hosts.server(4).value(PURCHASES).await, "1001");

    run_section(&hosts, "Restore the cluster").await;
    await_labels(&hosts, "2:b:150 3:c:100 4:a:200").await;
    for host in 2..=4 {
        assert_eq!(hosts.server(host).value(PURCHASES).await, "1001");
    }
}

/// Without zones, the router would spread this many sessions over all nodes.
async fn reads_stay_in_their_zone(hosts: &HostCluster) {
    let mut sessions = Vec::new();
    for _ in 0..12 {
        sessions.push(hosts.read_endpoint(3).session().await);
    }
    await_readers(&sessions, &["3"]).await;
    hosts.run(2, &["node", "drain", "3"]).await;
    await_readers(&sessions, &["1", "2"]).await;
    hosts.run(2, &["node", "resume", "3"]).await;
    await_readers(&sessions, &["3"]).await;
}

async fn await_readers(sessions: &[Session], nodes: &[&str]) {
    eventually(&format!("all sessions read from {nodes:?}"), NOTICED, async || {
        let mut used = Vec::new();
        for session in sessions {
            used.extend(session.rows(NODE).await.map_err(|error| error.to_string())?);
        }
        used.iter().all(|node| nodes.contains(&node.as_str())).then_some(()).ok_or(used.join(" "))
    })
    .await;
}

async fn zones_change_without_a_restart(hosts: &HostCluster) {
    for (command, reason) in [
        ("config set node.zone a", "specify --node"),
        ("config set node.zone a/b --node 3", "invalid zone name"),
        ("config set node.priority 256 --node 3", "node.priority"),
        ("up --detach --zone a", "node 3 is running"),
        ("up --detach --zone a,b", "2 values for 1 node"),
    ] {
        let arguments: Vec<&str> = command.split(' ').collect();
        let error = hosts.try_run(3, &arguments).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    hosts.run(2, &["config", "set", "node.zone", "a", "--node", "3"]).await;
    await_labels(hosts, "1:a:200 2:b:150 3:a:100").await;
    let findings = hosts.try_run(3, &["doctor"]).await.unwrap_err();
    assert!(findings.contains("zone a has 2 of 3 voters"), "{findings}");
    assert!(!findings.contains("pending restart"), "{findings}");
    hosts.run(2, &["config", "unset", "node.zone", "--node", "3"]).await;
    await_labels(hosts, "1:a:200 2:b:150 3:c:100").await;
}

/// The status on host 2, whatever the verdict.
async fn status(hosts: &HostCluster) -> Value {
    let mut command = tokio::process::Command::from(hosts.command(2, &["status", "--json"]));
    serde_json::from_slice(&command.output().await.unwrap().stdout).unwrap()
}

async fn await_labels(hosts: &HostCluster, expected: &str) {
    eventually(&format!("the nodes are {expected}"), NOTICED, async || {
        let status = status(hosts).await;
        let describe =
            |node: &Value| format!("{}:{}:{}", node["id"], node["zone"], node["priority"]);
        let nodes: Vec<String> = status["nodes"].as_array().unwrap().iter().map(describe).collect();
        let actual = nodes.join(" ").replace('"', "");
        (actual == expected).then_some(()).ok_or(actual)
    })
    .await;
}

/// Runs each command on the host that the preceding comment names. `status` is repeated until the cluster is healthy.
async fn run_section(hosts: &HostCluster, title: &str) {
    let page =
        std::fs::read_to_string(synapsedb_dev::binary::root().join("docs/three-zones.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with(title)).unwrap();
    let blocks = section.split("```").filter_map(|block| block.strip_prefix("bash\n"));
    let mut host: u8 = 0;
    for line in blocks.flat_map(str::lines) {
        eprintln!("{line}");
        match line.strip_prefix("# on 10.0.0.") {
            Some(number) => host = number.parse().unwrap(),
            None if line == "synapsedb status" => hosts.wait_healthy(host).await,
            None => run_line(hosts, host, line).await,
        }
    }
}

/// Substitutes the addresses, the password and the paths. A shared token file takes the place of a copy.
async fn run_line(hosts: &HostCluster, host: u8, line: &str) {
    let (shared, binary) = (hosts.shared(), crate::binary().path().canonicalize().unwrap());
    let line = (1..=4)
        .fold(line.to_owned(), |line, host| line.replace(&format!("10.0.0.{host}"), &address(host)))
        .replace("your-secure-password", PASSWORD)
        .replace("synapsedb ", &format!("'{}' ", binary.display()))
        .replace("/mnt/backups", &shared.display().to_string())
        .replace("join.token", &shared.join("join.token").display().to_string());
    let mut shell = tokio::process::Command::from(hosts.program_command(host, Path::new("bash")));
    let output = shell.arg("-c").arg(&line).stdin(Stdio::null()).output().await.unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    eprint!("{}", String::from_utf8_lossy(&output.stdout));
}
