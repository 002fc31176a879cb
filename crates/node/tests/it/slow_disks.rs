//! Slow and stalled disks, and the choice of the next primary.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use synapsedb_dev::machines::HostCluster;
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::NOTICED;
use crate::failover::{self, primary, router, says};

const COUNT: &str = "update counted set v = v + 1";
const SLOW: Duration = Duration::from_millis(500);

/// Waits until a command prints `text`, whatever its exit status is.
async fn prints(hosts: &HostCluster, host: u8, command: &str, text: &str) {
    eventually(text, 2 * NOTICED, async || {
        let (Ok(output) | Err(output)) = hosts.try_run(host, &[command]).await;
        if output.contains(text) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Waits until the primary is `node`, according to node 2.
async fn becomes_primary(cluster: &Cluster, node: u64) {
    eventually(&format!("node {node} is the primary"), NOTICED, async || {
        let current = primary(cluster.node(2)).await;
        if current == node { Ok(()) } else { Err(format!("the primary is node {current}")) }
    })
    .await;
}

/// Slows the primary's disk during a long statement, which blocks the switchover. No transaction may be rolled back.
async fn slow_down_during_a_long_statement(hosts: &HostCluster, primary: u8) {
    const RUNNING: &str =
        "from pg_stat_activity where wait_event = 'PgSleep' and query ~ 'sleep.600'";
    let (session, server) = (hosts.write_endpoint(primary).session().await, hosts.server(primary));
    let observer = async {
        let count = format!("select count(*) {RUNNING}");
        eventually("the statement runs", NOTICED, async || server.shows(&count, &["1"]).await)
            .await;
        hosts.set_sync_latency(primary, SLOW);
        prints(hosts, primary % 3 + 1, "history", "switching over from node").await;
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert!(!hosts.log(primary).contains("that blocked the switchover"));
        server.rows(&format!("select pg_cancel_backend(pid) {RUNNING}")).await;
    };
    let (result, ()) = tokio::join!(session.rows("select pg_sleep(600)"), observer);
    assert_eq!(result.unwrap_err().code().map(|code| code.code()), Some("57014"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_primary_switches_over_once_and_rolls_back_only_idle_transactions() {
    let Some(hosts) = crate::hosts(3) else { return };
    for host in 1..=3 {
        // An overloaded machine must cause neither a failover nor a client timeout.
        hosts.set_env(host, "SYNAPSEDB_FAILOVER__REACHABLE_AGE_MS", "5000");
        hosts.set_env(host, "SYNAPSEDB_FAILOVER__DISK_TIMEOUT_MS", "10000");
        hosts.set_env(host, "SYNAPSEDB_ROUTER__WRITE_WAIT_MS", "60000");
    }
    hosts.create(3).await;
    let (old, endpoint) = (hosts.primary(1).await, hosts.write_endpoint(2));
    let other = old % 3 + 1;
    endpoint
        .sql("create table counted (n int primary key, v int); insert into counted values (1, 0), (2, 0)")
        .await;
    endpoint.sql("create table t (id int primary key)").await;
    let idle = hosts.write_endpoint(other).session().await;
    let direct = hosts.server(old).session().await;
    idle.rows("begin; insert into t values (0)").await.unwrap();
    direct.rows("begin; select 1").await.unwrap();
    let is_done = AtomicBool::new(false);
    let writer = async |n: u8, class: &str| {
        let session = endpoint.session().await;
        let sql =
            format!("begin; set local synchronous_commit = {class}; {COUNT} where n = {n}; commit");
        let mut commits = 0;
        while !is_done.load(Ordering::Relaxed) {
            session.rows(&sql).await.unwrap();
            commits += 1;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        commits
    };
    let faults = async {
        slow_down_during_a_long_statement(&hosts, old).await;
        prints(&hosts, other, "history", "became the primary through a switchover").await;
        prints(&hosts, other, "status", "its disk is slow").await;
        let new = hosts.primary(other).await;
        assert_ne!(new, old);
        let error = idle.rows("commit").await.unwrap_err();
        assert_eq!(error.code().map(|code| code.code()), Some("40001"), "{error:?}");
        assert_eq!(idle.rows("select count(*) from t").await.unwrap(), ["0"]);
        direct.rows("commit").await.unwrap();

        // The slowness follows the primary.
        hosts.set_sync_latency(old, Duration::ZERO);
        hosts.set_sync_latency(new, SLOW);
        prints(&hosts, old, "status", "failover.switchover_cooldown_ms").await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        hosts.set_sync_latency(new, Duration::ZERO);
        hosts.wait_healthy(old).await;
        assert_eq!(hosts.primary(old).await, new);
        is_done.store(true, Ordering::Relaxed);
    };
    // The second writer's commits are acknowledged before the primary has flushed or decoded them.
    let (durable, unflushed, ()): (u64, u64, ()) =
        tokio::join!(writer(1, "on"), writer(2, "off"), faults);
    let expected = [durable, unflushed].map(|commits| commits.to_string());
    assert_eq!(endpoint.rows("select v from counted order by n").await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_common_stall_keeps_the_primary_and_priority_selects_its_successor() {
    let cluster = failover::cluster(|node| {
        failover::tolerate_silence(node);
        node.slow_disk(Duration::ZERO);
        node.configure("failover.failback", true);
        node.configure("failover.failback_delay_ms", 3_000);
        node.configure("failover.switchover_cooldown_ms", 3_600_000);
    })
    .await;
    let state = async || cluster.node(2).http(HttpPort::Raft, "/raft/status").await["state"].take();
    for (node, priority) in [("1", 200), ("3", 150)] {
        cluster.command(&["config", "set", "node.priority", &priority.to_string(), "--node", node]);
        eventually("the priority is published", NOTICED, async || {
            let labels = state().await["labels"].take();
            if labels[node]["priority"] == priority { Ok(()) } else { Err(labels.to_string()) }
        })
        .await;
    }
    says(&cluster, &["status"], "HEALTHY").await;
    let epoch = state().await["epoch"].take();
    cluster.nodes().iter().for_each(|node| node.hang_disk(true));
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster.nodes()[1..].iter().for_each(|node| node.hang_disk(false));
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.node(1).hang_disk(false);
    says(&cluster, &["history"], "node 1 reports: its disk is stalled").await;
    says(&cluster, &["status"], "HEALTHY").await;
    router(&cluster, 2).sql(COUNT).await;
    cluster.all_show("select v from counted", &["1"]).await;
    assert_eq!(state().await["epoch"], epoch);

    cluster.node(1).kill_agent();
    becomes_primary(&cluster, 3).await;
    cluster.node(1).start();
    becomes_primary(&cluster, 1).await;
    says(&cluster, &["history"], "node 1 has a higher priority").await;

    // The preferred successor lags.
    let blocker = cluster.node(3).session().await;
    blocker.rows("begin; lock table counted in share mode").await.unwrap();
    router(&cluster, 2).sql(COUNT).await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    cluster.node(1).kill_agent();
    becomes_primary(&cluster, 2).await;
    blocker.rows("rollback").await.unwrap();
    assert_eq!(router(&cluster, 2).value("select v from counted").await, "2");
    the_cooldown_survives_a_restart_of_all_agents(&cluster).await;
}

/// The earlier failback has started the cooldown, so the preferred node 1 does not take over again.
async fn the_cooldown_survives_a_restart_of_all_agents(cluster: &Cluster) {
    let cooldown = async || {
        cluster.node(2).http(HttpPort::Raft, "/raft/status").await["state"]["switchover_cooldown"]
            .take()
    };
    let before = cooldown().await;
    cluster.nodes()[1..].iter().for_each(Node::kill_agent);
    cluster.nodes().iter().for_each(Node::start);
    cluster.wait_ready().await;
    failover::make_primary(cluster, 2).await;
    for node in cluster.nodes() {
        eventually("the agent knows the cooldown", NOTICED, async || {
            let status =
                node.http(HttpPort::Raft, "/status").await["components"]["failover"].take();
            let remaining_ms = status["status"]["switchover_cooldown_ms"].as_u64();
            if remaining_ms > Some(0) { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }
    // Twice failover.failback_delay_ms.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(cooldown().await, before);
}
