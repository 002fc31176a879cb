//! Merges the stored part of the conflict history in the background.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;

use super::RecentWrites;

/// How often the history is checked for a merge that is due.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait after a merge for which there was no space.
const RETRY: Duration = Duration::from_secs(60);

/// Runs until shutdown.
///
/// # Errors
/// A merge panicked.
pub async fn run(recent: Arc<RecentWrites>, stop: Shutdown) -> Result<()> {
    stop.run_until_cancelled(merge(&recent)).await.unwrap_or(Ok(()))
}

async fn merge(recent: &RecentWrites) -> Result<()> {
    loop {
        let Some(merge) = recent.history().next_merge() else {
            tick::rest(INTERVAL).await;
            continue;
        };
        let merged = tokio::task::spawn_blocking(|| merge.run()).await;
        match merged.context("could not merge the conflict history")? {
            Some(merged) => recent.history().finish_merge(&merged),
            None => tick::rest(RETRY).await,
        }
    }
}
