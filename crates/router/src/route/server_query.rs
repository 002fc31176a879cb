//! Runs a query of the router on the server of any node, through that node's agent.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::Config;
use tokio::time::timeout;

use super::cluster::Cluster;

/// The arguments of a query that needs the agent's privileges.
pub(crate) trait ServerQuery: Serialize + DeserializeOwned + Send + 'static {
    /// The name under which agents exchange the query.
    const SERVICE: &'static str;
    const TIMEOUT: Duration;
    type Output: Serialize + DeserializeOwned;

    /// Queries the local server.
    fn run(self, control: &Config) -> impl Future<Output = Result<Self::Output>> + Send;

    /// Responds to the routers of the other agents from now on.
    fn serve(cluster: &Cluster) {
        let (Some(peers), Some(local)) = (&cluster.peers, &cluster.local) else { return };
        let control = Arc::new(local.control.clone());
        peers.serve_json(Self::SERVICE, &control, |control, _, query: Self| async move {
            query.run(&control).await.map_err(|error| format!("{error:#}"))
        });
    }

    /// The result on a node; `None` if the query fails or times out.
    async fn on(self, cluster: &Cluster, node: NodeId) -> Option<Self::Output> {
        let (peers, local) = cluster.peers.as_ref().zip(cluster.local.as_ref())?;
        let result = async {
            match node == cluster.own {
                true => self.run(&local.control).await,
                false => peers.call_json(node, Self::SERVICE, &self, Self::TIMEOUT).await,
            }
        };
        timeout(Self::TIMEOUT, result).await.ok()?.ok()
    }
}
