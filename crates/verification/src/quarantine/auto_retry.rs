//! Automatically retries changes that are quarantined only because another node did not respond, until that node
//! responds. Also retries changes that an upgraded node sent before this node was upgraded.

use std::time::Duration;

use anyhow::Result;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::recent::retries::UNANSWERED;

use super::{RetryOutcome, retry};

/// How often the quarantine is checked for such changes.
const EVERY: Duration = Duration::from_secs(2);
/// The pause after a node has failed to respond again. The apply worker is blocked during each request.
const BACKOFF: Duration = Duration::from_secs(10);

/// Retries the changes, oldest first, until the session breaks.
///
/// # Errors
/// The server cannot be reached.
pub async fn run(recent: &RecentWrites) -> Result<()> {
    let client = recent.node.shared_sql().await?;
    let mut writes = recent.node.writes.watch();
    loop {
        writes.due().await;
        let rows = client.query_again(include_str!("sql/auto_retry.sql"), &[&UNANSWERED]).await?;
        writes.repeat_if(!rows.is_empty());
        let mut pause = EVERY;
        for id in rows.iter().map(|row| row.get::<_, i64>(0)) {
            match retry(recent, id).await {
                Ok(RetryOutcome::Applied) => {
                    tracing::info!(
                        id,
                        "applied a quarantined change that was waiting for another node"
                    );
                }
                Ok(RetryOutcome::Unknown) => {}
                Ok(RetryOutcome::Refused(_)) | Err(_) => {
                    pause = BACKOFF;
                    break;
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}
