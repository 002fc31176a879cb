//! Determines whether a user has ended a server session, by a timeout or by `pg_terminate_backend`. The server's error
//! for the latter is the same as for a shutdown and for a termination by an agent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use synapsedb_pg::client;
use tokio::time::timeout;

use super::cluster::Cluster;
use super::positions::away;
use crate::servers::connection::Connection;
use crate::wire::messages::{HEADER_BYTES, error_field};

const SERVICE: &str = "router.is_terminated_by_user";
const TIMEOUT: Duration = Duration::from_secs(3);

/// Serves the lookups of the other agents.
pub(crate) fn serve(cluster: &Cluster) {
    if let (Some(peers), Some(local)) = (&cluster.peers, &cluster.local) {
        let control = Arc::new(local.control.clone());
        peers.serve_json(SERVICE, &control, |control, _, (pid, age): (u32, Duration)| async move {
            query(&control, pid, age).await.map_err(|error| format!("{error:#}"))
        });
    }
}

/// Whether a user has caused the loss of this connection. If its node cannot confirm that, the loss is a failure.
pub(crate) async fn is_deliberate(cluster: &Cluster, server: &Connection) -> bool {
    match server.fatal.as_ref().and_then(|fatal| error_field(&fatal[HEADER_BYTES..], b'C')) {
        // idle_in_transaction_session_timeout and transaction_timeout
        Some("25P03" | "25P04") => true,
        Some("57P01") if away(cluster, server.node()).is_none() => {
            matches!(timeout(TIMEOUT, query_node(cluster, server)).await, Ok(Ok(true)))
        }
        _ => false,
    }
}

async fn query_node(cluster: &Cluster, server: &Connection) -> Result<bool> {
    let (peers, local) = cluster.peers.as_ref().zip(cluster.local.as_ref()).context("no peers")?;
    let (node, pid, age) = (server.node(), server.cancel.pid(), server.opened.elapsed());
    match node == cluster.own {
        true => query(&local.control, pid, age).await,
        false => peers.call_json(node, SERVICE, &(pid, age), TIMEOUT).await,
    }
}

/// Queries the server on a new connection, which a server refuses during its shutdown.
async fn query(control: &synapsedb_pg::Config, pid: u32, age: Duration) -> Result<bool> {
    let started = Instant::now();
    let client = client::connect(control).await?;
    let age_s = (age + started.elapsed()).as_secs_f64();
    let sql = "select synapsedb.is_terminated_by_user($1, $2)";
    Ok(client.query_one(sql, &[&pid.cast_signed(), &age_s]).await?.get(0))
}
