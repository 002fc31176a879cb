//! Gossip: every node's view of which nodes are alive.

use serde_json::Value;
use synapsedb_dev::shared::Exclusive;
use synapsedb_dev::{Cluster, HttpPort, Shared, eventually};

use crate::{NOTICED, binary, skip};

static CLUSTER: Shared = Shared::new();

/// Waits for the shared cluster, and until it has recovered from the faults of the previous test.
async fn exclusive() -> Exclusive {
    let cluster = CLUSTER.exclusive(binary(), |_| {}).await;
    cluster.wait_ready().await;
    cluster
}

/// The states of all members as one node sees them, in order.
async fn states(cluster: &Cluster, number: u16) -> Result<Vec<String>, String> {
    let answer = cluster.node(number).try_http(HttpPort::Gossip, "/gossip/members").await;
    let (status, text) = answer.map_err(|error| format!("{error:#}"))?;
    let body: Value =
        serde_json::from_str(&text).map_err(|error| format!("{status} {text}: {error}"))?;
    let members = match &body["members"] {
        Value::Array(members) => members.iter().collect::<Vec<_>>(),
        Value::Object(members) => members.values().collect(),
        _ => return Err(format!("no members in {text}")),
    };
    let mut states: Vec<_> = members
        .iter()
        .map(|member| member["state"].as_str().unwrap_or("?").to_ascii_lowercase())
        .collect();
    states.sort();
    Ok(states)
}

async fn sees(cluster: &Cluster, number: u16, expected: &[&str]) {
    eventually(&format!("node {number} sees {expected:?}"), NOTICED, async || {
        let states = states(cluster, number).await?;
        if states == expected { Ok(()) } else { Err(format!("it sees {states:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_agent_is_marked_down_and_alive_again_after_its_restart() {
    let cluster = exclusive().await;
    for node in cluster.nodes() {
        sees(&cluster, node.number(), &["alive", "alive", "alive"]).await;
    }
    cluster.node(3).kill_agent();
    for number in [1, 2] {
        sees(&cluster, number, &["alive", "alive", "down"]).await;
    }
    cluster.node(3).start();
    for node in cluster.nodes() {
        sees(&cluster, node.number(), &["alive", "alive", "alive"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_side_of_a_partition_marks_the_other_side_down() {
    let cluster = exclusive().await;
    if let Err(reason) = cluster.node(1).can_be_cut_off() {
        return skip(&reason);
    }
    for number in [1, 2] {
        sees(&cluster, number, &["alive", "alive", "alive"]).await;
    }
    cluster.node(1).cut_off();
    sees(&cluster, 1, &["alive", "down", "down"]).await;
    sees(&cluster, 2, &["alive", "alive", "down"]).await;
    cluster.node(1).rejoin();
    for node in cluster.nodes() {
        sees(&cluster, node.number(), &["alive", "alive", "alive"]).await;
    }
}
