//! Syncs the local spool in the background while the publisher continues to read.

use synapsedb_spool::{SpoolError, SyncFuture, Tail, Writer, synced};

use super::endpoint_ranges::EndpointRanges;

/// The sync in progress, and whether another sync is needed.
#[derive(Default)]
pub(super) struct Syncer {
    /// Whether anything was spooled since the last sync started.
    is_dirty: bool,
    running: Option<SyncFuture>,
}

impl Syncer {
    pub(super) fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Whether no sync is needed or in progress.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_dirty && self.running.is_none()
    }

    /// Starts a sync unless one is in progress. The next sync covers what is spooled in the meantime. The ranges
    /// are synced first, because a restart does not read the WAL before the end of the spool again.
    pub(super) fn start(&mut self, writer: &Writer, ranges: &EndpointRanges) {
        if self.running.is_none() {
            self.is_dirty = false;
            let (ranges, spool) = (ranges.sync(), writer.sync());
            self.running = Some(Box::pin(async move {
                ranges.await?;
                spool.await
            }));
        }
    }

    /// Like [`Syncer::start`], for a commit that waits while the ranges are synced. The sync may block the thread, so
    /// the tasks that send the commit to the peers run first.
    pub(super) async fn start_urgently(&mut self, writer: &Writer) {
        if self.running.is_none() {
            tokio::task::yield_now().await;
            self.is_dirty = false;
            self.running = Some(writer.sync_urgently());
        }
    }

    /// Waits for the sync in progress, or forever if there is none. Cancel safe.
    pub(super) async fn finished(&mut self) -> Result<Tail, SpoolError> {
        synced(&mut self.running).await
    }
}
