//! A planned change of the primary, of which clients notice only a short wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::NOTICED;
use crate::failover::{make_primary, says};

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_causes_no_client_errors() {
    let cluster = crate::failover::patient_cluster().await;
    cluster.node(1).sql("create table counted (n bigint primary key, v bigint not null)").await;
    cluster.node(1).sql("insert into counted values (1, 0)").await;
    cluster.all_show("select count(*) from counted", &["1"]).await;
    // Each transaction reads and writes one row: two concurrent primaries would lose some of the updates.
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..4)
        .map(|_| {
            let (endpoint, stop) = (cluster.write_endpoint(), Arc::clone(&stop));
            tokio::spawn(async move {
                let session = endpoint.session().await;
                let mut done = 0;
                while !stop.load(Ordering::Relaxed) {
                    let sql = "begin; select v from counted where n = 1 for update; \
                               update counted set v = v + 1 where n = 1; commit";
                    session.rows(sql).await.unwrap_or_else(|error| panic!("{error:?}"));
                    done += 1;
                }
                done
            })
        })
        .collect();
    let first =
        cluster.node(1).http(HttpPort::Raft, "/raft/status").await["state"]["primary"].as_u64();
    for to in (1..=3).filter(|node| Some(*node) != first).chain(first) {
        let done = format!("Node {to} is the primary now");
        says(&cluster, &["switchover", "--to", &to.to_string()], &done).await;
    }
    make_primary(&cluster, 1).await;
    stop.store(true, Ordering::Relaxed);
    let mut written = 0;
    for client in clients {
        written += client.await.unwrap();
    }
    cluster.all_show("select v from counted", &[&written.to_string()]).await;

    patronis_routes(&cluster).await;
    one_that_fails_is_replaced(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_waits_for_prepared_transactions() {
    let cluster = crate::failover::patient_cluster().await;
    make_primary(&cluster, 1).await;
    cluster.node(1).sql("create table account (id int primary key, cents int)").await;
    cluster.node(1).sql("insert into account values (1, 100)").await;
    cluster.all_show("select cents from account", &["100"]).await;
    let session = cluster.write_endpoint().session().await;
    for sql in ["begin", "update account set cents = cents - 30", "prepare transaction 'x'"] {
        session.rows(sql).await.unwrap();
    }

    let reason = "1 prepared transaction(s) on node 1 did not finish";
    says(&cluster, &["switchover", "--to", "2"], reason).await;

    session.rows("commit prepared 'x'").await.unwrap();
    make_primary(&cluster, 2).await;
    session.rows("update account set cents = cents + 5").await.unwrap();
    cluster.all_show("select cents from account", &["75"]).await;
}

/// The routes that load balancers and tools query.
async fn patronis_routes(cluster: &Cluster) {
    let status = async |node: u16, path: &str| {
        cluster.node(node).try_http(HttpPort::Raft, path).await.unwrap().0
    };
    eventually("all nodes know the primary", NOTICED, async || {
        let found =
            [status(1, "/primary").await, status(2, "/primary").await, status(2, "/replica").await];
        if found == [200, 503, 200] { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    assert_eq!(status(1, "/replica").await, 503);
    assert_eq!(status(3, "/read-only?lag=1GB").await, 200);
    assert_eq!(status(3, "/replica?lag=far").await, 400);
    let members = cluster.node(2).http(HttpPort::Raft, "/cluster").await;
    let roles: Vec<_> =
        members["members"].as_array().unwrap().iter().map(|one| &one["role"]).collect();
    assert_eq!(roles, ["leader", "replica", "replica"]);
}

/// Node 1 is the primary and does not respond; the reason for its replacement is available to any reader.
async fn one_that_fails_is_replaced(cluster: &Cluster) {
    cluster.node(1).stop();
    eventually("another node is the primary", NOTICED, async || {
        let state = cluster.node(2).http(HttpPort::Raft, "/raft/status").await;
        match state["state"]["primary"].as_u64() {
            Some(2 | 3) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let told: Value = serde_json::from_str(&cluster.command(&["history", "-o", "json"])).unwrap();
    let told: Vec<_> =
        told["entries"].as_array().unwrap().iter().filter_map(|one| one["what"].as_str()).collect();
    assert!(told.iter().any(|what| what.contains("to replace node 1")), "{told:#?}");
}
