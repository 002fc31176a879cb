//! Merges the transactions of which this node stores no row into the progress of a later transaction.
//!
//! Their position must still reach the server before it is reported as applied: the version vectors of local commits
//! derive from the WAL, and a commit that has waited for such a transaction must follow it on every node.

use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_replica::recent;
use synapsedb_spool::Header;

use crate::failure::ApplyResult;
use crate::pipeline::Pipeline;
use crate::session::{Parameter, Purpose};

/// The most transactions that one commit skips.
const TRANSACTIONS_MAX: u64 = 256;

/// The skipped transactions that follow everything else that was collected or sent.
#[derive(Default)]
pub(super) struct SkippedTransactions {
    count: u64,
    /// The most recently skipped transaction, whether or not its position has been sent.
    pub(super) last: Lsn,
    last_time: Timestamp,
}

impl SkippedTransactions {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= TRANSACTIONS_MAX
    }

    pub(super) fn push(&mut self, pipeline: &Pipeline<'_>, header: &Header) {
        recent::note_commit(&mut pipeline.recent.history(), pipeline.source.origin, header, false);
        *self =
            Self { count: self.count + 1, last: header.commit_lsn, last_time: header.commit_time };
    }

    /// Counts the skipped transactions as applied. The next transaction is about to be sent, and its position covers
    /// them.
    pub(super) fn merge(&mut self, pipeline: &Pipeline<'_>) {
        if !self.is_empty() {
            pipeline.recent.node.metrics.applied(std::mem::take(&mut self.count), 0);
        }
    }

    /// Sends one commit for all skipped transactions.
    pub(super) fn send(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        if self.is_empty() {
            return Ok(());
        }
        let values = [self.last.0, self.last_time.0.cast_unsigned(), pipeline.input.sent().0]
            .map(u64::to_be_bytes);
        let parameters = values.each_ref().map(|binary| Parameter::Binary(binary));
        pipeline.recent.node.activity.sent(pipeline.source.origin, self.last, self.last_time);
        pipeline.session.execute("skip_rows", &[], Purpose::Other)?;
        pipeline.session.execute("end_first", &parameters, Purpose::Other)?;
        pipeline.session.sync_run(self.last, std::mem::take(&mut self.count));
        pipeline.input.advance(self.last);
        Ok(())
    }
}
