//! The limit of 16 members, and the nodes that replace removed ones.

use serde_json::{Value, json};
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::NOTICED;

/// Requests a membership change. If the change is refused, the error is the response body.
async fn change(cluster: &Cluster, body: Value) -> Result<(), String> {
    let url = cluster.node(1).url(HttpPort::Raft, "/raft/members");
    let request = move || {
        let response = synapsedb_dev::http::client().post(url).json(&body).send().unwrap();
        if response.status().is_success() { Ok(()) } else { Err(response.text().unwrap()) }
    };
    tokio::task::spawn_blocking(request).await.unwrap()
}

/// Starts a join that never completes.
async fn admit(cluster: &Cluster, node: u16) -> Result<(), String> {
    let unused = format!("127.0.0.1:{}", cluster.ports().peers(16));
    let addresses = json!({"peers": unused, "postgres": unused, "http": unused});
    let member =
        json!({"node": node, "uuid": node.to_string(), "incarnation": 1, "addresses": addresses});
    change(cluster, json!({"admit": member})).await
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_nodes_free_their_slots_but_not_their_sequence_values() {
    let mut cluster = crate::cluster(3).await;
    // A primary that is not the sequence's creator moves node 3 to an unused block, which is not reserved.
    crate::failover::make_primary(&cluster, 1).await;
    let insert = "insert into t select from generate_series(1, 10)";
    cluster.node(1).sql("create table t (id serial primary key)").await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    for node in cluster.nodes() {
        node.sql(insert).await;
    }
    eventually("node 3 reserves its block", NOTICED, async || {
        let sql = "select node from synapsedb.sequence_taken where node = 3";
        cluster.node(1).agent_server().shows(sql, &["3"]).await
    })
    .await;

    for node in 1012..=1024 {
        eventually("the node is admitted", NOTICED, async || admit(&cluster, node).await).await;
    }
    assert!(admit(&cluster, 1025).await.unwrap_err().contains("maximum of 16 members"));
    for node in 1012..=1024 {
        let remove = async || change(&cluster, json!({"remove": {"node": node}})).await;
        eventually("the node is removed", NOTICED, remove).await;
    }
    assert!(admit(&cluster, 1025).await.unwrap_err().contains("same sequence values as node 1"));

    let highest = cluster.node(3).value("select last_value from t_id_seq").await;
    cluster.command(&["node", "part", "3", "--timeout", "120"]);
    cluster.forget(3);
    cluster.all_show(&format!("select last_value > {highest} from t_id_seq"), &["t"]).await;
    assert_eq!(cluster.join(None), 1027);
    cluster.wait_ready().await;
    cluster.node(1027).sql("create table u (id serial primary key)").await;
    cluster.all_show("select count(*) from u", &["0"]).await;
    for node in cluster.nodes() {
        node.sql(&format!("{insert}; insert into u default values")).await;
    }
    let data = cluster.data().to_str().unwrap();
    eventually("the new node is the primary", NOTICED, async || {
        drop(cluster.binary().run(&["switchover", "--to", "1027", "--data", data]));
        cluster.write_endpoint().shows("select node from synapsedb.node", &["1027"]).await
    })
    .await;
    cluster.write_endpoint().try_rows(insert).await.unwrap();
    cluster.all_show("select count(*), (select count(*) from u) from t", &["70|3"]).await;
    cluster.all_show("select type from synapsedb.conflict", &[]).await;
}
