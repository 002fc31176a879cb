//! Resolves the deadlock between a commit and the decoding of the WAL.
//!
//! A commit keeps its locks while it waits for other members, and decoding needs some of them: it opens every composite
//! type whose values it prints. The monitor therefore cancels such a wait. The router withholds the response until a
//! later commit has been confirmed in its place, which implies all earlier ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;

use super::{Durability, settings};

const SERVICE: &str = "replication.confirm";

/// How long after the cancellation a router may request the confirmation.
const REQUEST_WITHIN: Duration = Duration::from_secs(60);

/// How long a client waits for the confirmation, which it cannot cancel.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Cancels the waits of the commits that block the publisher's WAL sender.
pub(super) async fn unblock_publisher(durability: &Durability, client: &Client) -> Result<()> {
    let name = durability.node.database().qualify(settings::STANDBY);
    for row in client.query_again(include_str!("sql/publisher_blockers.sql"), &[&name]).await? {
        let pid: i32 = row.get(0);
        {
            let mut interrupted = durability.interrupted.lock();
            interrupted.retain(|_, at| at.elapsed() < REQUEST_WITHIN);
            interrupted.insert(pid.cast_unsigned(), Instant::now());
        }
        tracing::info!(
            pid,
            "canceling the wait of a commit whose locks block the decoding of the WAL"
        );
        client.execute(include_str!("sql/cancel_commit_wait.sql"), &[&pid]).await?;
    }
    Ok(())
}

/// Responds to the routers of other nodes.
pub(crate) fn serve(durability: &Arc<Durability>) {
    let serving = durability.clone();
    durability.node.peers.serve(SERVICE, move |_, body| {
        let durability = serving.clone();
        Box::pin(async move {
            let pid = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
            Ok(Bytes::from(confirm_locally(&durability, pid).await.to_string()))
        })
    });
}

/// Whether the agent of `node` canceled the wait of process `pid`, and the members have confirmed its commit since.
pub(crate) async fn confirm(durability: &Durability, node: NodeId, pid: u32) -> bool {
    if node == durability.node.identity.node {
        return confirm_locally(durability, pid).await;
    }
    let response =
        durability.node.peers.call_within(node, SERVICE, pid.to_string().into(), TIMEOUT);
    response.await.is_ok_and(|body| body == "true")
}

async fn confirm_locally(durability: &Durability, pid: u32) -> bool {
    if durability.interrupted.lock().remove(&pid).is_none() {
        return false;
    }
    let commit = async {
        // The server does not show the class of the interrupted commit, so this one uses the strongest.
        let class = [("synchronous_commit", "remote_apply"), ("statement_timeout", "0")];
        let client = durability.node.sql_with("confirmation", &class).await?;
        durability.expect_any_class();
        let write = "select pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', '')::text";
        anyhow::Ok(client.query_one(write, &[]).await?.get::<_, &str>(0).parse::<Lsn>()?)
    };
    match tokio::time::timeout(TIMEOUT, commit).await {
        // This wait can be canceled as well.
        Ok(Ok(lsn)) => durability.view.lock().apply >= lsn,
        Ok(Err(error)) => {
            tracing::warn!(pid, "could not confirm a commit: {error:#}");
            false
        }
        Err(_) => false,
    }
}
