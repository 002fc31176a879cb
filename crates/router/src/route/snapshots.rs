//! Finds the node on which a snapshot was exported, whether through a router or on a direct connection.

use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::{Config, client};

use super::cluster::Cluster;
use super::positions::away;
use super::server_query::ServerQuery;

/// Determines whether the snapshot with this identifier exists.
#[derive(Serialize, Deserialize)]
pub(crate) struct HasSnapshot(String);

impl ServerQuery for HasSnapshot {
    const SERVICE: &'static str = "router.has_snapshot";
    const TIMEOUT: Duration = Duration::from_secs(5);
    type Output = bool;

    async fn run(self, control: &Config) -> Result<bool> {
        let client = client::connect(control).await?;
        Ok(client.query_opt(include_str!("snapshot.sql"), &[&self.0]).await?.is_some())
    }
}

/// The running nodes that have a snapshot with this identifier, which is unique only within one server.
pub(crate) async fn exporters(cluster: &Cluster, id: &str) -> Vec<NodeId> {
    let mut nodes: Vec<_> = cluster.state.borrow().active_nodes().collect();
    nodes.retain(|node| away(cluster, *node).is_none() && !cluster.server_has_failed(*node));
    let lookups = nodes
        .into_iter()
        .map(async |node| HasSnapshot(id.to_owned()).on(cluster, node).await?.then_some(node));
    join_all(lookups).await.into_iter().flatten().collect()
}
