//! Waits for a spool sync that runs concurrently with other work.

use std::pin::Pin;

use super::{SpoolError, Tail};

/// A sync of a spool that is in progress.
pub type SyncFuture = Pin<Box<dyn Future<Output = Result<Tail, SpoolError>> + Send>>;

/// Waits for `syncing` and clears it, or waits forever if there is none. Cancel safe.
pub async fn synced(syncing: &mut Option<SyncFuture>) -> Result<Tail, SpoolError> {
    let Some(running) = syncing.as_mut() else { return std::future::pending().await };
    let ended = running.await;
    *syncing = None;
    ended
}
