//! The making durable of what was spooled, beside other work.

use std::pin::Pin;

use super::{SpoolError, Tail};

/// The making durable of what was spooled, on its way.
pub(crate) type Syncing = Pin<Box<dyn Future<Output = Result<Tail, SpoolError>> + Send>>;

/// The end of `syncing`, which is taken out then; never when there is none. Cancel safe.
pub(crate) async fn synced(syncing: &mut Option<Syncing>) -> Result<Tail, SpoolError> {
    let Some(running) = syncing.as_mut() else { return std::future::pending().await };
    let ended = running.await;
    *syncing = None;
    ended
}
