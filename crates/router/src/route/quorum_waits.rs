//! Determines whether a server session is waiting for other members to confirm its commit. A cancel request would end
//! that wait, and show the commit to all sessions although a failover can still discard it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_pg::client;
use tokio::time::timeout;

use super::cluster::Cluster;
use crate::servers::cancel_key::CancelKey;

const SERVICE: &str = "router.waiting_commit";
const TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the lookups of the other agents.
pub(crate) fn serve(cluster: &Cluster) {
    if let (Some(peers), Some(local)) = (&cluster.peers, &cluster.local) {
        let control = Arc::new(local.control.clone());
        peers.serve_json(SERVICE, &control, |control, _, pid: u32| async move {
            query(&control, pid).await.map_err(|error| format!("{error:#}"))
        });
    }
}

/// The ID of the transaction for which a session is waiting, if its node confirms that it does.
pub(crate) async fn waiting_commit(cluster: &Cluster, session: &CancelKey) -> Option<String> {
    timeout(TIMEOUT, query_node(cluster, session)).await.ok()?.ok()?
}

async fn query_node(cluster: &Cluster, session: &CancelKey) -> Result<Option<String>> {
    let (peers, local) = cluster.peers.as_ref().zip(cluster.local.as_ref()).context("no peers")?;
    let (node, pid) = (session.address.node, session.pid());
    match node == cluster.own {
        true => query(&local.control, pid).await,
        false => peers.call_json(node, SERVICE, &pid, TIMEOUT).await,
    }
}

async fn query(control: &synapsedb_pg::Config, pid: u32) -> Result<Option<String>> {
    let client = client::connect(control).await?;
    let row = client.query_opt(include_str!("waiting_commit.sql"), &[&pid.cast_signed()]).await?;
    Ok(row.map(|row| row.get(0)))
}
