//! Offers a transaction to the parallel apply workers, after the checks that precede every way of applying it.

use synapsedb_spool::Frame;

use super::ApplyWorker;
use crate::failure::ApplyResult;
use crate::parallel::BYTES_MAX;
use crate::parallel::transaction::SafeTransaction;

impl ApplyWorker<'_> {
    /// Whether `frame` begins a transaction that should be offered. A probe only joins other transactions, so that an
    /// idle database keeps no parallel apply worker.
    pub(super) fn prefers_parallel(&mut self, frame: &Frame, has_tables: bool) -> bool {
        frame.commit_lsn().is_some_and(|lsn| {
            self.parallel.wants(&self.pipeline, self.waits, lsn)
                && (has_tables || self.pipeline.pool.is_busy() || !self.parallel.is_empty())
                && self.pipeline.input.is_between_transactions()
                && self.pipeline.input.is_admitted(lsn)
                && !self.pipeline.is_copy(lsn)
                && !self.runs.mode().is_ungrouped(lsn)
        })
    }

    /// Returns whether the transaction that begins with `first` was taken. If so, all its frames have been read.
    pub(super) async fn offer_parallel(&mut self, first: &Frame) -> ApplyResult<bool> {
        let frames = self.pipeline.input.feed().peek_transaction(first, BYTES_MAX)?;
        let (Some(mut header), Some(frames)) = (first.header(), frames) else { return Ok(false) };
        let Some(transaction) = SafeTransaction::decode(&self.pipeline, &frames) else {
            return Ok(false);
        };
        if !self.pipeline.input.try_deliver(&header) {
            self.send_collected().await?;
            self.pipeline.await_delivery(&mut header.clone()).await?;
        }
        if !self.pipeline.find_worker().await? {
            return Ok(false);
        }
        self.runs.send(&mut self.pipeline).await?;
        self.pipeline.begin_parallel().await?;
        // A dependency of the transaction may have just changed a table.
        if self.pipeline.catalog_has_changed() {
            return Ok(false);
        }
        self.recent.duplicates.complete(self.source.origin, &mut header);
        if !self.parallel.push(&mut self.pipeline, &header, &transaction).await? {
            return Ok(false);
        }
        for _ in 1..frames.len() {
            self.pipeline.input.feed().next().await?;
        }
        Ok(true)
    }
}
