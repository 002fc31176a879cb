//! Applies a large transaction while it is still arriving, for as long as it only inserts rows.
//!
//! The conflict history ([`synapsedb_replica::recent`]) affects all other transactions, and a transaction that is still arriving
//! may never complete: its origin can be lost, and the remainder with it. Nothing is therefore recorded in the history
//! until the transaction is complete. An insert does not need the history: a conflicting local row makes it fail, and
//! deletes on other nodes are detected before the commit. For any other change, the apply worker waits for the rest of
//! the transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use synapsedb_core::change::Change;
use synapsedb_core::history::{Digest, Writer};
use synapsedb_replica::recent::{self, WriteSource};
use synapsedb_spool::SpoolError;

use super::plan::Plan;
use super::worker::{ApplyError, ApplyResult, ApplyWorker};

/// Rows that are inserted before the end of their transaction is here: 32 MiB of their names. For more the rest of it
/// is waited for.
const ROWS_MAX: usize = 2 << 20;

/// Rows that are remembered at once: others wait for it.
const NOTED_AT_ONCE: usize = 1000;

/// The rows inserted so far by a transaction that is still arriving.
#[derive(Default)]
pub(super) struct StreamedInserts {
    rows: Vec<Digest>,
    /// The tables that have them.
    tables: BTreeSet<Digest>,
}

impl StreamedInserts {
    /// Whether more can be inserted into the plan's table before the transaction is whole: its rows are in the way of
    /// others by their primary key alone.
    pub(super) fn takes(&self, plan: &Plan) -> bool {
        self.rows.len() < ROWS_MAX && plan.holds_only_keys()
    }

    /// These rows are inserted.
    pub(super) fn insert(&mut self, plan: &Plan, changes: &[Change<'_>]) {
        let Some(keys) = &plan.keys else { return };
        let rows = changes.iter().filter_map(|change| keys.row(change.rows().1?));
        self.rows.extend(rows);
        self.tables.insert(keys.table);
    }
}

/// Whether a transaction that was begun while it came has to be applied anew as a whole.
pub(super) fn is_unfinished(stop: &ApplyError) -> bool {
    let ApplyError::Broken(error) = stop else { return false };
    matches!(error.downcast_ref(), Some(SpoolError::Unfinished))
}

impl ApplyWorker<'_> {
    /// From now on large transactions are begun before they are whole. Not behind a failure: what failed is applied in
    /// the plain way.
    pub(super) fn enable_streaming(&mut self) {
        let config = &self.recent.node.config;
        if config.apply_open_pause_ms > 0 {
            self.feed.read_open(Duration::from_millis(config.apply_open_pause_ms));
        }
    }

    /// Waits for the rest of the open transaction, and remembers what it has done.
    pub(super) async fn await_complete(&mut self) -> ApplyResult<()> {
        let Some(StreamedInserts { rows, tables }) = self.streamed.take() else { return Ok(()) };
        self.feed.whole().await?;
        if self.catalog_has_changed() {
            // A policy that came meanwhile wants to know of every row.
            return Err(SpoolError::Unfinished.into());
        }
        let Some(header) = self.cursor.header().cloned() else { return Ok(()) };
        self.admit_early(header.commit_lsn).await?;
        self.recent.node.metrics.early_transactions.inc();
        self.note_begin(&header);
        let version = recent::version(self.source.origin, &header);
        let writer = Writer { version, vector: &header.vector };
        let is_truncated = |table| self.recent.history().is_truncated_unseen(table, &writer);
        if tables.into_iter().any(is_truncated) {
            return Err(self.refuse_unseen());
        }
        for rows in rows.chunks(NOTED_AT_ONCE) {
            let mut closely = false;
            {
                let mut history = self.recent.history();
                for row in rows {
                    closely |= recent::note_row(&mut history, *row, &writer, WriteSource::Remote);
                }
            }
            if closely {
                return Err(self.refuse_unseen());
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
