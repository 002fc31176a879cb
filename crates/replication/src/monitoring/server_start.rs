//! Confirms that a majority has every commit that the local server had when it started.
//!
//! A restart makes the commits visible that were waiting for other members, although a failover could still discard
//! them. The write endpoint therefore runs nothing on a server until its start is confirmed.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::peers::CallError;
use synapsedb_cluster::postgres::FLUSH_WAL;
use synapsedb_cluster::replication_service::SERVER_START;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use tokio::runtime;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::Subsystems;

const SERVICE: &str = "replication.confirm_start";
/// How long one call waits. The router then checks whether the node is still the primary.
const TIMEOUT: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The latest known start of the server, and the runtime of its queries, since callers may run on other event loops.
pub(crate) struct ServerStart {
    latest: Mutex<Option<Start>>,
    runtime: runtime::Handle,
}

struct Start {
    /// The value of [`SERVER_START`].
    id: String,
    /// The end of the WAL at some time after the start.
    wal_end: Lsn,
    /// The last transaction in the spool once the WAL had been decoded up to there.
    last_commit: Option<Lsn>,
    is_confirmed: bool,
}

impl ServerStart {
    pub(crate) fn new() -> Self {
        Self { latest: Mutex::default(), runtime: runtime::Handle::current() }
    }
}

/// Responds to the routers of the other members.
pub(crate) fn serve(parts: &Arc<Subsystems>) {
    parts.recent.node.peers.serve_json(SERVICE, parts, async |parts, _, start: String| {
        Ok(confirm_locally(&parts, &start).await)
    });
}

/// Waits briefly until this start of the server of `node` is confirmed, and returns whether it is.
pub(super) async fn confirm(parts: &Arc<Subsystems>, node: NodeId, start: String) -> bool {
    let this_node = &parts.recent.node;
    if node == this_node.identity.node {
        let shared = Arc::clone(parts);
        let confirmed = async move { confirm_locally(&shared, &start).await };
        return parts.server_start.runtime.spawn(confirmed).await.unwrap_or(false);
    }
    this_node.peers.call_json(node, SERVICE, &start, 2 * TIMEOUT).await.unwrap_or_else(|error| {
        // An agent of release 0.4.0 does not offer the service, and neither does a suspended database.
        matches!(error.downcast_ref(), Some(CallError::Remote { .. }))
    })
}

/// Confirms the current start while the publisher connects, so that no client waits for it after a later takeover.
pub(crate) async fn confirm_in_advance(parts: &Subsystems) -> Infallible {
    while let Err(error) = wait_for_majority(parts, None).await {
        tracing::debug!("could not confirm the commits before the server's start: {error:#}");
        sleep(TIMEOUT).await;
    }
    std::future::pending().await
}

async fn confirm_locally(parts: &Subsystems, start: &str) -> bool {
    matches!(timeout(TIMEOUT, wait_for_majority(parts, Some(start))).await, Ok(Ok(())))
}

/// A later start implies the `wanted` one, whose sessions have ended. Cancel safe.
async fn wait_for_majority(parts: &Subsystems, wanted: Option<&str>) -> Result<()> {
    let (recent, mut latest) = (&parts.recent, parts.server_start.latest.lock().await);
    let start = match &mut *latest {
        Some(start) if wanted == Some(&start.id) => start,
        latest => {
            let client = recent.node.shared_sql().await?;
            let id: String =
                client.query_one(&format!("select\n{SERVER_START}"), &[]).await?.get(0);
            match latest {
                Some(start) if start.id == id => start,
                latest => {
                    let flushed = client.query_one(FLUSH_WAL, &[]).await?;
                    let wal_end = flushed.get::<_, &str>(0).parse()?;
                    latest.insert(Start { id, wal_end, last_commit: None, is_confirmed: false })
                }
            }
        }
    };
    if start.is_confirmed {
        return Ok(());
    }
    recent.wait_decoded(start.wal_end, TIMEOUT).await?;
    let tail = recent.spools.tails().get(recent.node.identity.node);
    let last_commit = *start.last_commit.get_or_insert(tail);
    while !parts.durability.has_majority(last_commit) {
        sleep(POLL_INTERVAL).await;
    }
    start.is_confirmed = true;
    Ok(())
}
