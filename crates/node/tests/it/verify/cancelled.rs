//! One comparison at a time, which can be cancelled.

use std::time::Duration;

use serde_json::Value;
use synapsedb_dev::{HttpPort, Node, eventually};
use tokio::task::spawn_blocking;

use super::{ALONE, verify};
use crate::{NOTICED, binary, disable_verification, shared, skip_on_this_machine};

#[tokio::test(flavor = "multi_thread")]
async fn only_one_comparison_runs_at_a_time_and_it_can_be_cancelled() {
    let _alone = ALONE.lock().await;
    let cluster = shared().await;
    cluster.node(1).sql("create table held (id int primary key)").await;
    cluster.all_show("select count(*) from held", &["0"]).await;
    let lock = cluster.node(2).session().await;
    lock.rows("begin; lock table held").await.unwrap();
    let data = cluster.data().to_str().unwrap().to_owned();
    let first =
        spawn_blocking(move || binary().run(&["verify", "--data", &data, "--node", "1", "held"]));
    let mut id = String::new();
    eventually("the comparison runs", NOTICED, async || {
        let jobs = cluster.node(1).http(HttpPort::Raft, "/replication/verify").await;
        let last =
            jobs["jobs"].as_array().and_then(|jobs| jobs.last()).cloned().unwrap_or_default();
        id = last["id"].as_str().unwrap_or_default().to_owned();
        if last["state"] == "running" && last["table"] == "held" {
            Ok(())
        } else {
            Err(format!("{last}"))
        }
    })
    .await;
    let data = cluster.data().to_str().unwrap();
    let second = binary().run(&["verify", "--data", data, "--node", "1", "held"]);
    let said = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(second.status.code() == Some(1) && said.contains(&id), "{said}");
    let url = cluster.node(1).url(HttpPort::Raft, &format!("/replication/verify/{id}"));
    spawn_blocking(move || cancel(&url)).await.unwrap();
    let first = first.await.unwrap();
    let said = String::from_utf8_lossy(&first.stdout).into_owned();
    assert!(first.status.code() == Some(1) && said.contains("CANCELLED"), "{said}");
    lock.rows("commit").await.unwrap();
    let (code, job) = verify(&cluster, &["held"]);
    assert_eq!(code, 0, "{job:#}");
    assert!(cluster.node(1).metric("synapsedb_replication_verify_jobs_total", "").await >= 1.0);
}

/// Cancels the comparison at this URL.
fn cancel(url: &str) {
    synapsedb_dev::http::client().delete(url).send().unwrap().error_for_status().unwrap();
}

/// Starts a comparison and returns its ID.
fn started(node: &str, table: &str) -> String {
    let asked = serde_json::json!({ "table": table });
    let request =
        synapsedb_dev::http::client().post(format!("{node}/replication/verify")).json(&asked);
    let job: Value = request.send().unwrap().error_for_status().unwrap().json().unwrap();
    job["id"].as_str().unwrap().to_owned()
}

/// Waits until a comparison has ended, and returns it.
fn ended(node: &str, id: &str) -> Value {
    loop {
        let request = synapsedb_dev::http::client().get(format!("{node}/replication/verify/{id}"));
        let job: Value = request.send().unwrap().error_for_status().unwrap().json().unwrap();
        if !matches!(job["state"].as_str(), Some("waiting" | "running")) {
            return job;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

async fn await_log(node: &Node, message: &str) {
    eventually(message, NOTICED, async || {
        if node.log().contains(message) { Ok(()) } else { Err(node.log_tail()) }
    })
    .await;
}

/// A request of a canceled comparison can arrive after the end of that comparison.
#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_comparison_releases_every_node() {
    if synapsedb_dev::binary::is_overridden() {
        return skip_on_this_machine("the binary that SYNAPSEDB_BIN names may have no failpoints");
    }
    let cluster = binary().lay_out(2);
    let (coordinator, peer) = (cluster.node(1), cluster.node(2));
    disable_verification(&cluster);
    // The held request must not time out, because the coordinator would not send the end to that node.
    coordinator.configure("replication.verify.barrier_timeout_ms", 120_000);
    peer.set_failpoints("verify::hold_request=1*return");
    cluster.start().await;
    coordinator.sql("create table cancelled (id int primary key)").await;
    cluster.all_show("select count(*) from cancelled", &["0"]).await;

    let url = coordinator.url(HttpPort::Raft, "");
    let id = spawn_blocking(move || started(&url, "cancelled")).await.unwrap();
    await_log(peer, &format!("holds a request of comparison {id}")).await;
    let released = format!("has released a request of comparison {id}");
    let url = coordinator.url(HttpPort::Raft, "");
    let first = spawn_blocking(move || {
        cancel(&format!("{url}/replication/verify/{id}"));
        ended(&url, &id)
    });
    let first = first.await.unwrap();
    assert_eq!(first["state"], "cancelled", "{first:#}");
    await_log(peer, &released).await;

    let url = peer.url(HttpPort::Raft, "");
    let next = spawn_blocking(move || ended(&url, &started(&url, "cancelled"))).await.unwrap();
    assert_eq!(next["verdict"], "equal", "{next:#}");
}
