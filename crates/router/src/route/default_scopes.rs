//! Waits until a change of the commit scope of a role or of the database has reached all members. Each router reads
//! these defaults from its own server at login, and they are replicated asynchronously.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::positions::away;

const SERVICE: &str = "router.default_scopes";
/// How long a client waits for the members.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Serves this node's defaults to peers.
pub(crate) fn serve(cluster: &Cluster) {
    let (Some(peers), Some(local)) = (&cluster.peers, &cluster.local) else { return };
    let control = Arc::new(local.control.clone());
    peers.serve_json(SERVICE, &control, |control, _, (): ()| async move {
        read(&control).await.map_err(|error| format!("{error:#}"))
    });
}

/// Waits until the running members have the same defaults as `origin`. Returns those that still differ.
pub(crate) async fn wait_for_members(cluster: &Cluster, origin: NodeId) -> Vec<NodeId> {
    let mut lagging: Vec<_> = cluster.state.borrow().active_nodes().collect();
    let wait = async {
        loop {
            // An agent whose server has failed looks up roles on a peer.
            lagging.retain(|node| {
                *node != origin
                    && away(cluster, *node).is_none()
                    && !cluster.server_has_failed(*node)
            });
            if lagging.is_empty() {
                return;
            }
            if let Ok(wanted) = read_on(cluster, origin).await {
                let found = join_all(lagging.iter().map(|node| read_on(cluster, *node))).await;
                let mut found = found.into_iter();
                lagging.retain(|_| found.next().and_then(Result::ok).as_ref() != Some(&wanted));
            }
            if !lagging.is_empty() {
                sleep(POLL_INTERVAL).await;
            }
        }
    };
    let _ = timeout(WAIT_MAX, wait).await;
    lagging
}

async fn read_on(cluster: &Cluster, node: NodeId) -> Result<String> {
    if node == cluster.own {
        return read(&cluster.local.as_ref().context("no local server")?.control).await;
    }
    cluster.peers.as_ref().context("no peers")?.call_json(node, SERVICE, &(), WAIT_MAX).await
}

async fn read(control: &synapsedb_pg::Config) -> Result<String> {
    let client = client::connect(control).await?;
    Ok(client.query_one(include_str!("default_scopes.sql"), &[]).await?.get(0))
}
