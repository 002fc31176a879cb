//! Finds the session whose lock blocks an apply worker. The worker itself only sees a timeout, and retries.

use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::activity::LockWait;

use super::status::fresh_ms;

/// Queries the server if an apply worker lags so much that the node is not ready.
///
/// # Errors
/// The server cannot be reached or reports an error.
pub(super) async fn look(this: &ThisNode, client: &Client) -> Result<()> {
    let mut behind = this.peers.others();
    behind.retain(|origin| {
        this.activity.lock().probe_age_ms(*origin).is_none_or(|age| age > fresh_ms(this))
    });
    if behind.is_empty() {
        return Ok(());
    }
    let applied = this.applied.visible();
    // Between two attempts, the apply worker is not waiting for a lock.
    let until = Instant::now() + Duration::from_millis(fresh_ms(this) + this.config.retry_max_ms);
    for row in client.query_again(include_str!("sql/lock_holders.sql"), &[]).await? {
        let origin = row.get::<_, &str>(0).parse().ok().and_then(NodeId::new);
        if let Some(origin) = origin.filter(|origin| behind.contains(origin)) {
            let wait = LockWait { holder: row.get(1), applied: applied.get(origin), until };
            this.activity.lock().lanes.entry(origin).or_default().lock_wait = Some(wait);
        }
    }
    Ok(())
}
