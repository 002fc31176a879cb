//! Finds the node on which a snapshot was exported, whether through a router or on a direct connection.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client;
use tokio::time::timeout;

use super::cluster::Cluster;
use super::positions::away;

const SERVICE: &str = "router.has_snapshot";
const TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the lookups of the other agents.
pub(crate) fn serve(cluster: &Cluster) {
    if let (Some(peers), Some(local)) = (&cluster.peers, &cluster.local) {
        peers.serve_json(
            SERVICE,
            &Arc::new(local.control.clone()),
            |control, _, id: String| async move {
                exists(&control, &id).await.map_err(|error| format!("{error:#}"))
            },
        );
    }
}

/// The running nodes that have a snapshot with this identifier, which is unique only within one server.
pub(crate) async fn exporters(cluster: &Cluster, id: &str) -> Vec<NodeId> {
    let mut nodes: Vec<_> = cluster.state.borrow().active_nodes().collect();
    nodes.retain(|node| away(cluster, *node).is_none() && !cluster.server_has_failed(*node));
    let lookups = nodes.into_iter().map(async |node| {
        matches!(timeout(TIMEOUT, exists_on(cluster, node, id)).await, Ok(Ok(true))).then_some(node)
    });
    join_all(lookups).await.into_iter().flatten().collect()
}

async fn exists_on(cluster: &Cluster, node: NodeId, id: &str) -> Result<bool> {
    let (peers, local) = cluster.peers.as_ref().zip(cluster.local.as_ref()).context("no peers")?;
    match node == cluster.own {
        true => exists(&local.control, id).await,
        false => peers.call_json(node, SERVICE, id, TIMEOUT).await,
    }
}

async fn exists(control: &synapsedb_pg::Config, id: &str) -> Result<bool> {
    let client = client::connect(control).await?;
    Ok(client.query_opt(include_str!("snapshot.sql"), &[&id]).await?.is_some())
}
