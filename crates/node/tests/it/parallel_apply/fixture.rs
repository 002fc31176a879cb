//! A cluster with forced parallel apply, and the checks that its tests share.

use synapsedb_dev::parallel_apply::{FALLBACKS, TRANSACTIONS};
use synapsedb_dev::{Cluster, Node, eventually};

use crate::NOTICED;

pub const DEPOSIT: &str = "call deposit(1)";

/// Starts three nodes with the ledger. Background verification is off, because it could repair a difference.
pub async fn start(configure: impl FnOnce(&Cluster)) -> Cluster {
    let cluster = crate::binary().lay_out(3);
    crate::disable_verification(&cluster);
    for node in cluster.nodes() {
        crate::failover::tolerate_silence(node);
        node.configure("replication.parallel_apply_force", true);
        node.configure("replication.parallel_apply_workers_max", 6);
        // A busy machine must not cause fallbacks.
        node.configure("replication.apply_group_lock_timeout_ms", 300);
    }
    configure(&cluster);
    cluster.start().await;
    cluster.node(1).sql(include_str!("ledger.sql")).await;
    catch_up(&cluster).await;
    cluster
}

/// SQL that runs statements as `count` transactions, with `i` from 1.
pub fn repeated(count: u32, statements: &str) -> String {
    format!("do $$ begin for i in 1..{count} loop {statements}; commit; end loop; end $$")
}

/// How many transactions the node's agent has applied in parallel.
pub async fn parallel(node: &Node) -> u32 {
    node.metric(TRANSACTIONS, "").await as u32
}

pub async fn fallbacks(node: &Node) -> u32 {
    node.metric(FALLBACKS, "").await as u32
}

/// Waits until all nodes have applied and counted the transactions of node 1. The logical message forces the marker
/// transaction to be applied alone.
pub async fn catch_up(cluster: &Cluster) {
    let mark =
        "insert into mark select from pg_logical_emit_message(true, 'mark', '') returning id";
    let id = cluster.node(1).value(mark).await;
    cluster.all_show(&format!("select count(*) from mark where id = '{id}'"), &["1"]).await;
}

/// Runs SQL on node 1, and returns how many transactions node 2 has applied in parallel meanwhile.
pub async fn run(cluster: &Cluster, sql: &str) -> u32 {
    let before = parallel(cluster.node(2)).await;
    cluster.node(1).sql(sql).await;
    catch_up(cluster).await;
    parallel(cluster.node(2)).await - before
}

/// Repeats a transaction until node 2 has the plans to apply it in parallel.
pub async fn warm_up(cluster: &Cluster, sql: &str) {
    eventually("a transaction is applied in parallel", NOTICED, async || {
        if run(cluster, sql).await > 0 { Ok(()) } else { Err(sql.to_owned()) }
    })
    .await;
}

/// Requires equal nodes that have neither resolved a conflict nor quarantined a change.
pub async fn assert_exact_copies(cluster: &Cluster) {
    let incidents = "select c::text from synapsedb.conflict c union all select reason from synapsedb.quarantine";
    catch_up(cluster).await;
    for node in cluster.nodes() {
        assert_eq!(node.value("select is_exact from prefix").await, "t", "node {}", node.number());
        assert_eq!(node.rows(incidents).await, [""; 0], "node {}", node.number());
    }
    cluster.assert_equal_rows().await;
}
