//! `synapsedb node part` preserves the quorum, whichever node leads and whichever other nodes are down.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use synapsedb_dev::machines::address;
use synapsedb_dev::{Cluster, HttpPort, Node, eventually, process};

use crate::failover::says;
use crate::{NOTICED, cluster, failure};

async fn raft(cluster: &Cluster, node: u16) -> Value {
    cluster.node(node).http(HttpPort::Raft, "/raft/status").await
}

async fn create_table(cluster: &Cluster) {
    cluster.node(1).sql("create table t (id int primary key)").await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    for node in cluster.nodes() {
        node.sql(&format!("insert into t values ({})", node.number())).await;
    }
    cluster.all_show("select count(*) from t", &[&cluster.nodes().len().to_string()]).await;
}

/// Checks that the cluster is in service by running DDL, which needs a Raft quorum.
async fn expect_service(cluster: &Cluster, rows: &str) {
    let alter = "alter table t add column if not exists v int";
    eventually("DDL succeeds", NOTICED, async || cluster.write_endpoint().shows(alter, &[]).await)
        .await;
    cluster.all_show("select count(*), count(v) from t", &[&format!("{rows}|0")]).await;
}

/// Stops the decoding of a node's WAL, and returns the process ID of its walsender.
async fn pause_decoding(cluster: &Cluster, node: u16) -> u32 {
    let slot = "select active_pid from pg_replication_slots where active and slot_type = 'logical' and not temporary";
    let walsender = cluster.node(node).agent_server().value(slot).await.parse().unwrap();
    process::pause(walsender);
    walsender
}

/// Returns the status code of a membership change that node 1 receives.
async fn request_change(cluster: &Cluster, change: Value) -> u16 {
    let url = cluster.node(1).url(HttpPort::Raft, "/raft/members");
    let send =
        move || synapsedb_dev::http::client().post(url).json(&change).send().unwrap().status();
    tokio::task::spawn_blocking(send).await.unwrap().as_u16()
}

/// Removes the Raft leader, and waits until its agent has stopped by itself.
async fn remove_leader(cluster: &mut Cluster) {
    let mut leader = 0;
    eventually("there is a leader", NOTICED, async || {
        let status = raft(cluster, cluster.nodes()[0].number()).await;
        leader = status["leader"].as_u64().ok_or_else(|| status.to_string())? as u16;
        Ok(())
    })
    .await;
    cluster.command(&["node", "part", &leader.to_string()]);
    let removed = cluster.node(leader);
    eventually("its agent stops", NOTICED, async || {
        removed.ended().map(drop).ok_or_else(|| removed.log_tail())
    })
    .await;
    cluster.forget(leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_shrinks_to_one_node_by_removing_its_leaders() {
    let mut cluster = cluster(3).await;
    create_table(&cluster).await;
    for _ in 0..2 {
        remove_leader(&mut cluster).await;
        expect_service(&cluster, "3").await;
    }
    let last = cluster.nodes()[0].number();
    assert_eq!(raft(&cluster, last).await["voters"], json!([last]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_vote_while_the_others_have_no_majority_without_it() {
    let mut cluster = cluster(3).await;
    create_table(&cluster).await;
    cluster.node(3).kill_agent();
    let error = failure(&cluster, &["node", "part", "2", "--timeout", "5"]);
    assert!(error.contains("node 3 does not respond; start it"), "{error}");
    assert_eq!(request_change(&cluster, json!({"remove": {"node": 2}})).await, 503);
    crate::failover::pause(&cluster).await;
    crate::failover::resume(&cluster).await;

    cluster.node(3).start();
    says(&cluster, &["status"], "node 2: it is being removed").await;
    says(&cluster, &["node", "resume", "2"], "cannot resume node 2").await;
    cluster.wait_ready().await;
    cluster.command(&["node", "reseed", "2", "--yes"]);
    crate::join::takes_part(&cluster, 2).await;
    cluster.command(&["node", "part", "2"]);
    cluster.forget(2);
    expect_service(&cluster, "3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_lost_nodes_of_five_are_removed() {
    let mut cluster = cluster(5).await;
    create_table(&cluster).await;
    [4, 5].into_iter().for_each(|lost| cluster.node(lost).pause_agent());
    [4, 5].into_iter().for_each(|lost| cluster.forget(lost));
    let error = failure(&cluster, &["node", "part", "4", "--timeout", "5"]);
    assert!(error.contains("run `synapsedb node part 5`"), "{error}");
    // The last transactions of either node can depend on lost transactions of the other.
    std::thread::scope(|scope| {
        for lost in ["4", "5"] {
            let (binary, data) = (cluster.binary(), cluster.data().to_str().unwrap());
            let arguments = ["node", "part", lost, "--timeout", "120", "--data", data];
            scope.spawn(move || binary.output(&arguments).unwrap());
        }
    });
    expect_service(&cluster, "5").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_lost_as_the_source_of_a_join_is_removed_and_reports_its_removal_at_startup() {
    let Some(hosts) = crate::hosts(4) else { return };
    hosts.create(3).await;
    let file = hosts.shared().join("token");
    std::fs::write(&file, hosts.run(1, &["node", "token", "--host", &address(4)]).await).unwrap();
    hosts.set_sync_latency(4, Duration::from_millis(100));
    let join = ["node", "join", "--token", file.to_str().unwrap()];
    let mut interrupted = hosts.command(4, &join).spawn().unwrap();
    let staging = hosts.data(4).join("node-4/pgdata.staging");
    eventually("the copy has begun", NOTICED, async || {
        std::fs::metadata(&staging).map(drop).map_err(|error| error.to_string())
    })
    .await;
    hosts.power_off(&[1, 4]);
    interrupted.wait().unwrap();
    eventually("the removal names the unfinished join", NOTICED, async || {
        let error = hosts.try_run(2, &["node", "part", "1", "--timeout", "1"]).await.unwrap_err();
        if error.contains("node 4 has not finished its copy") { Ok(()) } else { Err(error) }
    })
    .await;
    for node in ["4", "1"] {
        hosts.run(2, &["node", "part", node]).await;
    }

    hosts.boot(1);
    let up = ["up", "--detach", "--timeout", "20"];
    eventually("`up` reports the removal", NOTICED, async || {
        let output = hosts.command(1, &up).output().unwrap();
        let messages = String::from_utf8_lossy(&output.stderr).into_owned();
        if messages.contains("node 1 has been removed") {
            return Ok(());
        }
        // The supervisor queries the other hosts only when it starts.
        hosts.run(1, &["down"]).await;
        Err(messages)
    })
    .await;
    let repeated = hosts.command(1, &up).output().unwrap();
    assert!(String::from_utf8_lossy(&repeated.stderr).contains("node 1 has been removed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_unfenced_node_is_neither_removed_nor_reseeded() {
    let cluster = cluster(2).await;
    create_table(&cluster).await;
    crate::failover::make_primary(&cluster, 1).await;
    cluster.command(&["node", "fence", "2"]);
    for command in [&["node", "part", "1"][..], &["node", "reseed", "1", "--yes"]] {
        let error = failure(&cluster, command);
        assert!(error.contains("synapsedb node resume 2"), "{error}");
    }
    expect_service(&cluster, "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_removal_of_a_running_node_is_refused_if_writes_depend_on_it() {
    let cluster = cluster(3).await;
    create_table(&cluster).await;
    crate::failover::make_primary(&cluster, 2).await;
    cluster.node(3).kill_agent();
    says(&cluster, &["history"], "the agent of node 3 is down").await;
    let error = failure(&cluster, &["node", "part", "2", "--timeout", "5"]);
    assert!(error.contains("node 3 does not respond; start it"), "{error}");
    let insert = "insert into t values (4) on conflict do nothing";
    eventually("writes continue", NOTICED, async || {
        cluster.write_endpoint().shows(insert, &[]).await
    })
    .await;
    assert_eq!(raft(&cluster, 1).await["state"]["members"]["2"]["status"], "active");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_awaits_commits_that_are_not_decoded_yet() {
    let mut cluster = cluster(2).await;
    create_table(&cluster).await;
    crate::failover::make_primary(&cluster, 1).await;
    let walsender = pause_decoding(&cluster, 2).await;
    let session = cluster.node(2).session().await;
    session.batch_execute("set synchronous_commit = local").await.unwrap();
    for (first, last) in [(3, 3), (4, 400_000)] {
        let insert = format!("insert into t select generate_series({first}, {last})");
        session.batch_execute(&insert).await.unwrap();
    }
    process::send(walsender, Signal::CONT);
    cluster.command(&["node", "part", "2"]);
    cluster.forget(2);
    assert_eq!(cluster.node(1).value("select count(*) from t").await, "400000");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_ends_when_a_concurrent_command_has_removed_the_node() {
    let mut cluster = cluster(3).await;
    create_table(&cluster).await;
    crate::failover::make_primary(&cluster, 1).await;
    let walsender = pause_decoding(&cluster, 3).await;
    cluster.node(3).sql("set synchronous_commit = local; insert into t values (4)").await;
    let (binary, data) = (cluster.binary().clone(), cluster.data().to_str().unwrap().to_owned());
    let waiting = tokio::task::spawn_blocking(move || {
        binary.output(&["node", "part", "3", "--timeout", "120", "--data", &data]).unwrap()
    });
    says(&cluster, &["status"], "node 3: it is being removed").await;
    eventually("the other removal completes", NOTICED, async || {
        let status = request_change(&cluster, json!({"remove": {"node": 3}})).await;
        if status == 200 { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    let removal = waiting.await;
    process::send(walsender, Signal::CONT);
    removal.unwrap();
    cluster.forget(3);
    expect_service(&cluster, "3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_removal_of_a_stopped_node_warns_of_its_unsent_commits() {
    let cluster = cluster(3).await;
    create_table(&cluster).await;
    cluster.node(3).kill_agent();
    cluster.node(3).sql("set synchronous_commit = local; insert into t values (4)").await;
    let output =
        cluster.binary().run(&["node", "part", "3", "--data", cluster.data().to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(cluster.node(1).value("select count(*) from t").await, "3");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("only in its data directory"),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_running_nodes_of_three_are_removed_concurrently() {
    let mut cluster = cluster(3).await;
    create_table(&cluster).await;
    std::thread::scope(|scope| {
        for node in ["1", "2"] {
            let (binary, data) = (cluster.binary(), cluster.data().to_str().unwrap());
            scope.spawn(move || {
                binary.output(&["node", "part", node, "--timeout", "60", "--data", data]).unwrap()
            });
        }
    });
    [1, 2].into_iter().for_each(|node| cluster.forget(node));
    expect_service(&cluster, "3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_status_do_not_count_a_leaving_node_as_a_voter() {
    let mut cluster = crate::binary().lay_out(3);
    cluster
        .nodes()
        .iter()
        .zip(["a", "b", "c"])
        .for_each(|(node, zone)| node.configure("node.zone", zone));
    cluster.start().await;
    create_table(&cluster).await;
    assert_eq!(request_change(&cluster, json!({"dismiss": {"node": 3}})).await, 200);
    for node in 1..=3 {
        eventually("node 3 no longer votes", NOTICED, async || {
            let voters = raft(&cluster, node).await["voters"].take();
            if voters == json!([1, 2]) { Ok(()) } else { Err(voters.to_string()) }
        })
        .await;
    }
    says(&cluster, &["doctor"], "zone a has 1 of 2 voters").await;

    cluster.node(2).kill_agent();
    cluster.forget(2);
    says(&cluster, &["status"], "run `synapsedb recover`").await;
    says(&cluster, &["recover", "--yes"], "The lost nodes are removed").await;
    // The command has stopped an agent without the fixture's knowledge.
    cluster.nodes().iter().for_each(Node::kill_agent);
    cluster.nodes().iter().for_each(Node::start);
    expect_service(&cluster, "3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_reports_that_the_survivor_is_fenced() {
    let Some(hosts) = crate::hosts(2) else { return };
    hosts.create(2).await;
    hosts.run(1, &["node", "fence", "2"]).await;
    hosts.power_off(&[1]);
    let output = hosts.run(2, &["recover", "--yes"]).await;
    assert!(
        output.contains("synapsedb node resume 2") && !output.contains("accepts writes again"),
        "{output}"
    );
    hosts.run(2, &["node", "resume", "2"]).await;
    crate::latency::write(&hosts, 2, "create table if not exists t (id int)").await;
}
