//! Slow work is awaited and reported, and stalled work fails. Short timeouts stand in for a large database.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use synapsedb_cluster::postgres::copy::PrivateServer;
use synapsedb_cluster::postgres::{self, is_running, stop_leftover};
use synapsedb_dev::machines::{HostCluster, address};
use synapsedb_dev::{HttpPort, eventually, process};
use synapsedb_ops::config::AgentConfig;
use synapsedb_pg::client::connect;

use crate::latency::{expect_rows, write};
use crate::{NOTICED, cluster};

/// Runs a command that must succeed, and returns its progress messages.
fn progress_of(hosts: &HostCluster, host: u8, arguments: &[&str]) -> String {
    let output = hosts.command(host, arguments).output().unwrap();
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{arguments:?}: {messages}");
    messages
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_join_and_crash_recovery_continue_on_a_slow_disk() {
    let Some(hosts) = crate::hosts(2) else { return };
    hosts.set_env(1, "SYNAPSEDB_POSTGRES__STOP_TIMEOUT_MS", "10000");
    hosts.set_env(1, "SYNAPSEDB_NODE__STOP_TIMEOUT_MS", "12000");
    hosts.set_env(2, "SYNAPSEDB_POSTGRES__START_TIMEOUT_MS", "10000");
    // A backup would perform the checkpoint in advance.
    hosts.set_env(1, "SYNAPSEDB_BACKUP__EVERY_HOURS", "0");
    hosts.up(&[]).await;
    let tables: Vec<_> =
        (0..200).map(|number| format!("create table t{number} (id int)")).collect();
    hosts.server(1).sql(&tables.join(";")).await;
    hosts.server(1).sql("insert into t0 select generate_series(1, 1000)").await;

    hosts.set_sync_latency(1, Duration::from_millis(30));
    let shown = progress_of(&hosts, 1, &["down"]);
    assert!(shown.contains("node 1: shutdown checkpoint"), "{shown}");
    let log = hosts.log(1);
    assert!(log.contains("the agent has stopped") && !log.contains("did not stop"), "{log}");
    hosts.set_sync_latency(1, Duration::ZERO);
    hosts.run(1, &["up", "--detach"]).await;

    // Recovery syncs each of about 1,500 files.
    hosts.set_sync_latency(2, Duration::from_millis(12));
    let shown = hosts.join(2, 1, &[]).await;
    assert!(shown.contains("Copying the server of node 1: pg_basebackup, "), "{shown}");
    assert!(shown.contains("Replaying the WAL of the copy: recovery"), "{shown}");

    hosts.run(2, &["up", "--detach"]).await;
    hosts.set_sync_latency(2, Duration::from_millis(200));
    let postmaster = process::postmaster(&hosts.node_directory(2).join("pgdata")).unwrap();
    process::send(postmaster, Signal::QUIT);
    eventually("`up` shows the recovery, and obeys an explicit timeout", NOTICED, async || {
        match hosts.try_run(2, &["up", "--detach", "--timeout", "7"]).await {
            Err(error)
                if error.contains("(timed out after 7s) (")
                    && error.contains("node 2: recovery") =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    hosts.set_sync_latency(2, Duration::ZERO);
    hosts.run(2, &["up", "--detach"]).await;
    assert_eq!(hosts.server(2).value("select count(*) from t0").await, "1000");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queued_join_a_reseed_and_a_restore_show_the_progress_of_a_slow_disk() {
    let Some(hosts) = crate::hosts(3) else { return };
    for host in 1..=2 {
        hosts.set_env(host, "SYNAPSEDB_BACKUP__STORE", hosts.shared().to_str().unwrap());
    }
    hosts.set_env(2, "SYNAPSEDB_POSTGRES__START_TIMEOUT_MS", "10000");
    hosts.up(&[]).await;
    write(&hosts, 1, "create table if not exists t as select generate_series(1, 100) as id").await;
    hosts.set_sync_latency(2, Duration::from_millis(500));
    tokio::join!(hosts.join(2, 1, &[]), async {
        observe_copy_from_queue(&hosts).await;
        hosts.set_sync_latency(2, Duration::ZERO);
    });

    // Recovery syncs each of about 1,300 files, which takes longer than the timeout.
    hosts.set_sync_latency(2, Duration::from_millis(12));
    let shown = progress_of(&hosts, 1, &["node", "reseed", "2", "--yes"]);
    assert!(shown.contains("Replaying the WAL of the copy: recovery"), "{shown}");
    hosts.run(1, &["backup", "now", "--node", "1"]).await;
    hosts.run(1, &["backup", "point", "complete"]).await;
    write(&hosts, 1, "delete from t").await;
    let shown = progress_of(&hosts, 1, &["restore", "complete", "--yes"]);
    assert!(shown.contains("Replaying the WAL: recovery"), "{shown}");
    expect_rows(&hosts, &[1, 2], "100").await;
}

/// While host 2 copies, the counter that extends the wait of host 3 rises, and host 3 displays the copy.
async fn observe_copy_from_queue(hosts: &HostCluster) {
    eventually("the source receives reports of the copy", NOTICED, async || {
        let work = hosts.try_http(1, "/operations/progress").await?;
        let reports = work["copies"]["2"]["counters"]["copy"].as_u64();
        assert!(work["counters"]["copy"].is_null(), "{work}");
        if reports >= Some(2) { Ok(()) } else { Err(work.to_string()) }
    })
    .await;
    let file = hosts.shared().join("token");
    fs::write(&file, hosts.run(1, &["node", "token", "--host", &address(3)]).await).unwrap();
    let join = ["node", "join", "--token", file.to_str().unwrap(), "--timeout", "7"];
    eventually("the queued join displays the copy", NOTICED, async || {
        let error = hosts.try_run(3, &join).await.unwrap_err();
        if error.contains("node 2: Copying the server of node 1") { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_reported_and_stalled_work_ends() {
    let cluster = cluster(2).await;
    let (origin, node) = (cluster.node(1), cluster.node(2));
    origin.sql("create table backlog (id int primary key)").await;
    cluster.all_show("select count(*) from backlog", &["0"]).await;
    let blocker = node.server().session().await;
    blocker.rows("begin; lock table backlog in share mode").await.unwrap();
    origin
        .sql("set synchronous_commit = local; insert into backlog select generate_series(1, 5000)")
        .await;
    eventually("the backlog is reported", NOTICED, async || {
        let work = node.http(HttpPort::Raft, "/operations/progress").await.to_string();
        if work.contains("kB to apply from node 1") { Ok(()) } else { Err(work) }
    })
    .await;
    node.agent_server().sql(include_str!("../../../replication/src/backlog/sessions.sql")).await;
    blocker.rows("rollback").await.unwrap();
    cluster.all_show("select count(*) from backlog", &["5000"]).await;
    eventually("a node that has caught up reports no work", NOTICED, async || {
        let work = node.http(HttpPort::Raft, "/operations/progress").await;
        if work["counters"] == serde_json::json!({}) { Ok(()) } else { Err(work.to_string()) }
    })
    .await;

    let checkpointer = "select pid from pg_stat_activity where backend_type = 'checkpointer'";
    let checkpointer = node.agent_server().value(checkpointer).await.parse().unwrap();
    node.kill_agent();
    process::send(checkpointer, Signal::STOP);
    stop_leftover(&node.pgdata(), Duration::from_secs(2)).unwrap();
    assert!(!is_running(&node.pgdata()));
    if process::exists(checkpointer) {
        process::send(checkpointer, Signal::KILL);
    }
    assert!(process::wait_gone(checkpointer, NOTICED));

    let mut config = AgentConfig::of_node(&cluster.data().join("node-2")).unwrap().postgres;
    logins_outlast_the_probe_timeout(config.clone()).await;
    config.start_timeout_ms = 3_000;
    config.settings.insert("restore_command".to_owned(), "sleep 600".to_owned());
    let signal = node.pgdata().join("recovery.signal");
    fs::write(&signal, "").unwrap();
    let error = format!("{:#}", PrivateServer::start(config).await.err().unwrap());
    assert!(error.contains("no progress for 3s"), "{error}");
    assert!(!is_running(&node.pgdata()));
    fs::remove_file(signal).unwrap();
}

async fn logins_outlast_the_probe_timeout(mut config: postgres::Config) {
    config.probe_timeout_ms = 100;
    config.settings.insert("pre_auth_delay".to_owned(), "1".to_owned());
    let server = PrivateServer::start(config.clone()).await.unwrap();
    let agent = postgres::new(config).unwrap().handle;
    connect(server.target()).await.unwrap();
    connect(&agent.for_operations().local()).await.unwrap();
    assert!(connect(&agent.local()).await.is_err());
    server.stop().await;
}
