//! Raft: a single leader, its replacement after a loss, and the recovery of a killed agent's state.

use std::time::Duration;

use serde_json::Value;
use synapsedb_dev::shared::Exclusive;
use synapsedb_dev::{Cluster, HttpPort, Shared, eventually};

use crate::{NOTICED, binary, cluster, skip};

static CLUSTER: Shared = Shared::new();

/// Waits for the shared cluster, and until it has recovered from the faults of the previous test.
async fn exclusive() -> Exclusive {
    let cluster = CLUSTER.exclusive(binary(), |_| {}).await;
    cluster.wait_ready().await;
    cluster
}

/// The first value of `key` anywhere in a document.
fn find<'v>(value: &'v Value, key: &str) -> Option<&'v Value> {
    match value {
        Value::Object(fields) => {
            fields.get(key).or_else(|| fields.values().find_map(|field| find(field, key)))
        }
        Value::Array(items) => items.iter().find_map(|item| find(item, key)),
        _ => None,
    }
}

/// The leader as one node knows it.
async fn leader(cluster: &Cluster, number: u16) -> Result<u16, String> {
    let answer = cluster.node(number).try_http(HttpPort::Raft, "/raft/status").await;
    let (status, text) = answer.map_err(|error| format!("{error:#}"))?;
    let body: Value =
        serde_json::from_str(&text).map_err(|error| format!("{status} {text}: {error}"))?;
    let leader = find(&body, "leader").and_then(Value::as_u64);
    leader
        .map(|leader| leader as u16)
        .ok_or_else(|| format!("node {number} knows no leader: {text}"))
}

/// Waits until these nodes agree on a leader other than `not`.
async fn agreed_leader(cluster: &Cluster, numbers: &[u16], not: Option<u16>) -> u16 {
    let mut agreed = 0;
    eventually(&format!("the nodes {numbers:?} agree on a leader"), NOTICED, async || {
        agreed = leader(cluster, numbers[0]).await?;
        for number in numbers {
            let known = leader(cluster, *number).await?;
            if known != agreed || Some(known) == not {
                return Err(format!("node {number} follows {known}"));
            }
        }
        Ok(())
    })
    .await;
    agreed
}

/// Waits until a leader lasts for five seconds, which shows that elections do not repeat. On an overloaded machine, a
/// heartbeat may occasionally be late.
async fn lasting_leader(cluster: &Cluster) -> u16 {
    let term = async |leader: u16| {
        let body = cluster.node(leader).http(HttpPort::Raft, "/raft/status").await;
        find(&body, "term").and_then(Value::as_u64)
    };
    let mut leader = 0;
    eventually("a leader holds for five seconds", NOTICED, async || {
        leader = agreed_leader(cluster, &[1, 2, 3], None).await;
        let before = term(leader).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let after = (agreed_leader(cluster, &[1, 2, 3], None).await, term(leader).await);
        if after == (leader, before) {
            Ok(())
        } else {
            Err(format!("{leader} {before:?}, {after:?}"))
        }
    })
    .await;
    leader
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_is_elected_and_the_former_leader_follows() {
    let cluster = exclusive().await;
    let first = agreed_leader(&cluster, &[1, 2, 3], None).await;
    cluster.node(first).kill_agent();
    let others: Vec<_> = (1..=3).filter(|number| *number != first).collect();
    let second = agreed_leader(&cluster, &others, Some(first)).await;
    assert_ne!(first, second);
    cluster.node(first).start();
    agreed_leader(&cluster, &[1, 2, 3], None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_steps_down() {
    let cluster = exclusive().await;
    let first = agreed_leader(&cluster, &[1, 2, 3], None).await;
    if let Err(reason) = cluster.node(first).can_be_cut_off() {
        return skip(&reason);
    }
    cluster.node(first).cut_off();
    let others: Vec<_> = (1..=3).filter(|number| *number != first).collect();
    agreed_leader(&cluster, &others, Some(first)).await;
    eventually("the old leader no longer claims to lead", NOTICED, async || {
        match leader(&cluster, first).await {
            Ok(known) if known == first => Err("it does".to_owned()),
            Ok(_) | Err(_) => Ok(()),
        }
    })
    .await;
    cluster.node(first).rejoin();
    agreed_leader(&cluster, &[1, 2, 3], None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_state_survives_kills_at_any_time() {
    let cluster = exclusive().await;
    for round in 0..6u64 {
        let node = cluster.node((round % 3) as u16 + 1);
        node.kill_agent();
        tokio::time::sleep(Duration::from_millis(100 * round)).await;
        node.start();
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    cluster.wait_ready().await;
    agreed_leader(&cluster, &[1, 2, 3], None).await;
    let mut members = Vec::new();
    for node in cluster.nodes() {
        let body = node.http(HttpPort::Raft, "/raft/status").await;
        members.push(find(&body, "members").cloned());
    }
    assert!(members[0].is_some());
    assert!(members.iter().all(|other| *other == members[0]), "{members:?}");
}

/// A vote takes two flushes; at 150 ms each, no leader was elected within the configured 300 to 600 ms.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_slow_disks_elect_a_leader() {
    let cluster = cluster(3).await;
    agreed_leader(&cluster, &[1, 2, 3], None).await;
    for number in 1..=3 {
        cluster.node(number).kill_agent();
        cluster.node(number).slow_disk(Duration::from_millis(150));
    }
    for number in 1..=3 {
        cluster.node(number).start();
    }
    cluster.wait_ready().await;
    let first = lasting_leader(&cluster).await;
    cluster.node(first).kill_agent();
    let others: Vec<_> = (1..=3).filter(|number| *number != first).collect();
    agreed_leader(&cluster, &others, Some(first)).await;
}

/// With one slow disk among fast ones, all nodes receive the leader's heartbeats often enough.
#[tokio::test(flavor = "multi_thread")]
async fn one_slow_disk_does_not_destabilize_the_leader() {
    let cluster = cluster(3).await;
    cluster.node(2).kill_agent();
    cluster.node(2).slow_disk(Duration::from_millis(150));
    cluster.node(2).start();
    cluster.wait_ready().await;
    lasting_leader(&cluster).await;
}
