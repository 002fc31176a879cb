//! Applies a large transaction while it is still arriving, for as long as it only inserts rows.
//!
//! The conflict history ([`synapsedb_replica::recent`]) affects all other transactions, and a transaction that is still
//! arriving may never complete: its origin can be lost, and the remainder with it. Nothing is therefore recorded in the
//! history until the transaction is complete. An insert does not need the history: a conflicting local row makes it
//! fail, and deletes on other nodes are detected before the commit. For any other change, the apply worker waits for
//! the rest of the transaction.

use std::collections::BTreeSet;

use synapsedb_core::change::Change;
use synapsedb_core::history::Digest;
use synapsedb_replica::recent::{self, WriteSource};
use synapsedb_spool::SpoolError;

use super::{Arrival, FastPath};
use crate::failure::{ApplyError, ApplyResult};
use crate::input::history_writer;
use crate::pipeline::Pipeline;
use crate::plan::Plan;

/// The most rows that are inserted before their transaction is complete. Their digests take 32 MiB.
const ROWS_MAX: usize = 2 << 20;

/// How many rows are recorded while the lock on the conflict history is held.
const ROWS_PER_LOCK: usize = 1000;

/// The rows inserted so far by a transaction that is still arriving.
#[derive(Default)]
pub(super) struct StreamedInserts {
    rows: Vec<Digest>,
    tables: BTreeSet<Digest>,
}

impl StreamedInserts {
    /// Whether more rows can be inserted into the plan's table before the transaction is complete.
    pub(crate) fn takes(&self, plan: &Plan) -> bool {
        self.rows.len() < ROWS_MAX && plan.holds_only_keys()
    }

    pub(crate) fn insert(&mut self, plan: &Plan, changes: &[Change<'_>]) {
        let Some(keys) = &plan.keys else { return };
        let rows = changes.iter().filter_map(|change| keys.row(change.rows().1?));
        self.rows.extend(rows);
        self.tables.insert(keys.table);
    }
}

/// Whether a transaction that was started while it was still arriving must be rolled back and read again.
pub(crate) fn is_unfinished(error: &ApplyError) -> bool {
    let ApplyError::Broken(error) = error else { return false };
    matches!(error.downcast_ref(), Some(SpoolError::Unfinished))
}

impl FastPath {
    /// Waits for the rest of the open transaction, and records its inserts in the conflict history.
    pub(super) async fn await_complete(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        let Arrival::Streaming(inserts) = &mut self.arrival else { return Ok(()) };
        let StreamedInserts { rows, tables } = std::mem::take(inserts);
        self.arrival = Arrival::Pending;
        pipeline.input.feed().whole().await?;
        if pipeline.catalog_has_changed() {
            // A new conflict policy would need the history of every row.
            return Err(SpoolError::Unfinished.into());
        }
        let Some(header) = pipeline.input.header().cloned() else { return Ok(()) };
        pipeline.input.admit_early(header.commit_lsn).await?;
        pipeline.recent.node.metrics.early_transactions.inc();
        self.record_commit(pipeline, &header);
        let writer = history_writer(pipeline.source.origin, &header);
        let is_truncated =
            |table| recent::note_inserter(&mut pipeline.recent.history(), table, &writer);
        if tables.into_iter().any(is_truncated) {
            return Err(pipeline.input.refuse_conflict());
        }
        for rows in rows.chunks(ROWS_PER_LOCK) {
            let mut may_conflict = false;
            {
                let mut history = pipeline.recent.history();
                for row in rows {
                    may_conflict |=
                        recent::note_row(&mut history, *row, &writer, WriteSource::Remote);
                }
            }
            if may_conflict {
                return Err(pipeline.input.refuse_conflict());
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
