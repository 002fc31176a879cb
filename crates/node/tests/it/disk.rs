//! A full disk under the spool or the Raft log: a clear error, no data loss, and recovery once space is available.

use std::time::Duration;

use synapsedb_dev::disk::SmallDisk;
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::{NOTICED, cluster, failover, skip};

/// The size of the small disk: enough for an empty spool or Raft log.
const DISK_BYTES: u64 = 64 << 20;

/// Restarts the agent if it has exited because of the full disk.
fn revive(node: &Node) {
    if node.ended().is_some() {
        node.kill_agent();
        node.start();
    }
}

async fn says(node: &Node, words: &[&str]) {
    eventually(
        &format!("the log of node {} says one of {words:?}", node.number()),
        NOTICED,
        async || {
            let log = node.log().to_lowercase();
            let said = words.iter().any(|word| log.contains(word));
            if said { Ok(()) } else { Err(node.log_tail()) }
        },
    )
    .await;
}

async fn table(cluster: &Cluster) {
    cluster.node(1).sql("create table crowded (id serial primary key, v text)").await;
    cluster.all_show("select count(*) from crowded", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_under_the_spool_loses_nothing() {
    let cluster = cluster(3).await;
    table(&cluster).await;
    cluster.node(1).stop();
    let disk = match SmallDisk::mount(&cluster.node(1).folder().join("spool"), DISK_BYTES) {
        Ok(disk) => disk,
        Err(reason) => return skip(&format!("{reason:#}")),
    };
    cluster.start().await;
    disk.fill(64 << 10).unwrap();
    cluster
        .node(1)
        .sql(
            "insert into crowded (v)
             select repeat(md5(n::text), 30) from generate_series(1, 2000) n",
        )
        .await;
    cluster
        .node(2)
        .sql("insert into crowded (v) select 'from node 2' from generate_series(1, 50)")
        .await;
    says(cluster.node(1), &["no space", "disk is full", "disk full"]).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    disk.relieve().unwrap();
    revive(cluster.node(1));
    cluster.wait_ready().await;
    cluster.all_show("select count(*) from crowded", &["2050"]).await;
    cluster.assert_equal_rows().await;
    // A mount point cannot be removed with the rest of the node.
    drop(disk);
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_under_the_raft_log_loses_nothing() {
    let cluster = cluster(3).await;
    table(&cluster).await;
    cluster.node(3).stop();
    let disk = match SmallDisk::mount(&cluster.node(3).folder().join("raft"), DISK_BYTES) {
        Ok(disk) => disk,
        Err(reason) => return skip(&format!("{reason:#}")),
    };
    cluster.start().await;
    disk.fill(0).unwrap();
    // The loss of the leader makes the others vote, and a vote is written to disk before it is granted.
    for number in [1, 2] {
        cluster.node(number).kill_agent();
        cluster.node(number).start();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    cluster.node(1).sql("insert into crowded (v) values ('while full')").await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    disk.relieve().unwrap();
    revive(cluster.node(3));
    cluster.wait_ready().await;
    cluster.all_show("select v from crowded", &["while full"]).await;
    // A mount point cannot be removed with the rest of the node.
    drop(disk);
    drop(cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_whose_disk_is_nearly_full_is_replaced() {
    let cluster = cluster(3).await;
    let primary = async || {
        let state = cluster.node(2).http(HttpPort::Raft, "/raft/status").await;
        u16::try_from(state["state"]["primary"].as_u64().unwrap_or_default()).unwrap()
    };
    let first = cluster.node(primary().await);
    first.stop();
    let disk = match SmallDisk::mount(&first.folder().join("spool"), DISK_BYTES) {
        Ok(disk) => disk,
        Err(reason) => return skip(&format!("{reason:#}")),
    };
    cluster.start().await;
    failover::pause(&cluster).await;
    failover::make_primary(&cluster, first.number()).await;
    disk.fill(2 << 20).unwrap();
    eventually("the node is ready and warns", NOTICED, async || {
        let (status, text) = first.try_http(HttpPort::Raft, "/ready").await.unwrap();
        if status == 200 && text.contains("MB left") { Ok(()) } else { Err(text) }
    })
    .await;
    failover::resume(&cluster).await;
    eventually("another node is the primary", NOTICED, async || {
        if primary().await == first.number() { Err("it is not".to_owned()) } else { Ok(()) }
    })
    .await;
    let told = cluster.command(&["history"]);
    assert!(told.contains("its disk is nearly full"), "{told}");
    // A mount point cannot be removed with the rest of the node.
    drop(disk);
    drop(cluster);
}
