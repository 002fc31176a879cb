//! The built-in durability settings: class `quorum` on every connection, through every change of membership.

use synapsedb_dev::client::{Server, Session};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::failover::{make_primary, says, tolerate_silence};
use crate::{NOTICED, await_rows, binary};

const CLASS: &str = "select synapsedb.session_durability()";
const STANDBY: &str = "show synchronous_standby_names";
const PAYMENTS: &str = "select id from payment order by id";

/// A cluster with the table `payment`, whose primary is node 1. Only timeouts and a port differ from the defaults.
async fn cluster(nodes: u16) -> Cluster {
    let cluster = binary().with_default_durability().lay_out(nodes);
    for node in cluster.nodes() {
        node.configure("replication.durability.degrade_after_ms", 1000);
        tolerate_silence(node);
    }
    let address = format!("127.0.0.1:{}", own_endpoint(&cluster).port);
    cluster.node(1).configure("router.write_listen", address);
    cluster.start().await;
    cluster.node(1).sql("create table payment (id int primary key)").await;
    cluster.all_show(PAYMENTS, &[]).await;
    make_primary(&cluster, 1).await;
    cluster
}

/// The write endpoint of node 1, whose sessions outlive the other agents. The other nodes share the usual port.
fn own_endpoint(cluster: &Cluster) -> Server {
    Server::new("the write endpoint of node 1", cluster.ports().postgres(9))
}

async fn reports(node: &Node, state: &str) {
    eventually(&format!("durability is {state}"), NOTICED, async || {
        let status = node.http(HttpPort::Raft, "/replication/status").await["durability"].take();
        if status["state"] == state { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

/// Inserts a payment in the background. Returns its ID if the commit is acknowledged.
fn pay(session: Session, id: usize) -> JoinHandle<Option<String>> {
    tokio::spawn(async move {
        session.rows(&format!("insert into payment values ({id}) returning id")).await.ok()?.pop()
    })
}

/// Waits until each payment has either finished or is waiting for other nodes, and returns how many are waiting.
async fn count_waiting(node: &Node, payments: &[JoinHandle<Option<String>>]) -> usize {
    let sql = "select count(*) from pg_stat_activity where wait_event = 'SyncRep' and usename = 'synapsedb'";
    let mut open = 0;
    eventually("the payments have committed locally", NOTICED, async || {
        open = payments.iter().filter(|payment| !payment.is_finished()).count();
        node.agent_server().shows(sql, &[&open.to_string()]).await
    })
    .await;
    open
}

/// One session at the write endpoint, and one directly on node 1.
async fn log_in(cluster: &Cluster) -> Vec<Session> {
    await_rows(&own_endpoint(cluster), "select node from synapsedb.node", &["1"]).await;
    vec![own_endpoint(cluster).session().await, cluster.node(1).session().await]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_connection_defaults_to_quorum_and_maintenance_does_not_hang() {
    let cluster = cluster(3).await;
    let node = cluster.node(2);
    for server in [&cluster.write_endpoint(), &cluster.read_endpoint(), node.server()] {
        assert_eq!(server.value(CLASS).await, "quorum");
    }
    cluster.write_endpoint().sql("create database shop").await;
    cluster.write_endpoint().in_database("shop").sql("create table item (id int)").await;
    await_rows(&node.server().in_database("shop"), "table item", &[]).await;
    for database in ["synapsedb", "shop", "postgres"] {
        let server = node.agent_server().in_database(database);
        for sql in
            ["create temp table scratch (id int)", "create table kept as select 1", "analyze kept"]
        {
            timeout(NOTICED, server.sql(sql)).await.expect(sql);
        }
    }
    // A restore test installs an extension on a copy, for which no agent runs.
    cluster.command(&["backup", "now"]);
    cluster.command(&["backup", "drill"]);

    node.kill_agent();
    let payments = [pay(node.session().await, 1)];
    assert_eq!(count_waiting(node, &payments).await, 1);
    let data = cluster.data().to_str().unwrap();
    let repair = ["psql", "--data", data, "--admin", "2", "-c", "insert into payment values (2)"];
    cluster.binary().output(&repair).unwrap();
    node.start();
    let [payment] = payments;
    assert!(payment.await.unwrap().is_some());
    cluster.all_show(PAYMENTS, &["1", "2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_that_log_in_during_a_reseed_or_a_replacement_lose_no_commit() {
    let mut cluster = cluster(3).await;
    cluster.node(3).stop();
    cluster.command(&["node", "reseed", "3", "--yes", "--timeout", "120"]);
    let mut sessions = log_in(&cluster).await;
    cluster.start().await;

    cluster.command(&["node", "part", "3", "--timeout", "120"]);
    cluster.forget(3);
    sessions.extend(log_in(&cluster).await);
    says(&cluster, &["status"], "commits wait while either is down").await;
    cluster.node(2).kill_agent();
    let payments = [pay(cluster.node(1).session().await, 100)];
    reports(cluster.node(1), "lost").await;
    assert_eq!(count_waiting(cluster.node(1), &payments).await, 1);
    cluster.node(2).start();
    let mut payments = Vec::from(payments);
    eventually("the commit is acknowledged", NOTICED, async || {
        payments[0].is_finished().then_some(()).ok_or("it waits".to_owned())
    })
    .await;
    cluster.join(None);
    cluster.wait_ready().await;

    make_primary(&cluster, 1).await;
    let primary = cluster.node(1);
    primary.pause_decoding().await;
    payments.extend(sessions.into_iter().zip(1..).map(|(session, id)| pay(session, id)));
    assert_eq!(count_waiting(primary, &payments).await, 4);
    primary.kill_agent();
    primary.kill_postgres();
    cluster.forget(1);
    let mut acknowledged = Vec::new();
    for payment in payments {
        payment.abort();
        acknowledged.extend(payment.await.ok().flatten());
    }
    assert_eq!(acknowledged, ["100"]);
    await_rows(&cluster.write_endpoint(), PAYMENTS, &["100"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_degrade_and_fail_over_with_every_acknowledged_commit() {
    let cluster = cluster(2).await;
    let (first, second) = (cluster.node(1), cluster.node(2));
    let sessions = log_in(&cluster).await;
    second.stop();
    for (session, id) in sessions.into_iter().zip(1..) {
        assert!(timeout(NOTICED, pay(session, id)).await.unwrap().unwrap().is_some());
    }
    reports(first, "degraded").await;
    says(&cluster, &["status"], "durability is degraded: node 1").await;

    second.start();
    says(&cluster, &["status"], "HEALTHY").await;
    reports(first, "met").await;
    first.kill_postgres();
    let on_second =
        "select count(*) from payment, synapsedb.node where node = 2 having count(*) > 0";
    await_rows(&cluster.write_endpoint(), on_second, &["2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_does_not_wait_for_its_agent_until_another_node_joins() {
    let mut cluster = cluster(1).await;
    await_rows(cluster.node(1).server(), STANDBY, &[""]).await;
    let (early, late) = (cluster.node(1).session().await, cluster.node(1).session().await);
    cluster.node(1).kill_agent();
    assert!(timeout(NOTICED, pay(early, 1)).await.unwrap().unwrap().is_some());
    cluster.start().await;

    cluster.join(None);
    cluster.wait_ready().await;
    cluster.node(1).pause_decoding().await;
    let payments = [pay(late, 2)];
    assert_eq!(count_waiting(cluster.node(1), &payments).await, 1);
    cluster.node(1).resume_decoding().await;
    cluster.all_show(PAYMENTS, &["1", "2"]).await;

    cluster.command(&["node", "part", "2", "--timeout", "120"]);
    cluster.forget(2);
    await_rows(cluster.node(1).server(), STANDBY, &[""]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_removed_acknowledges_only_commits_that_the_others_keep() {
    let mut cluster = cluster(3).await;
    let session = cluster.node(3).session().await;
    let writer = tokio::spawn(async move {
        let mut acknowledged = 0;
        while session.rows(&format!("insert into payment values ({acknowledged})")).await.is_ok() {
            acknowledged += 1;
        }
        acknowledged
    });
    await_rows(cluster.node(1).server(), "select count(*) > 0 from payment", &["t"]).await;
    cluster.command(&["node", "part", "3", "--timeout", "120"]);
    let acknowledged: u32 = writer.await.unwrap();
    cluster.forget(3);
    let kept = format!("select count(*) from payment where id < {acknowledged}");
    for node in cluster.nodes() {
        await_rows(node.server(), &kept, &[&acknowledged.to_string()]).await;
    }
}
