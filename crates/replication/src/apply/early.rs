//! A large transaction is applied while it still comes, as long as it inserts rows.
//!
//! What is remembered of a transaction ([`crate::recent`]) counts for all others, and one that still comes
//! may never end: its origin can be lost, and the rest with it. So nothing of it is remembered before it is whole. An
//! insert does not need that: what is in its way here makes it fail, and what was deleted elsewhere shows before the
//! transaction commits. For anything else the rest of it is waited for.

use std::collections::BTreeSet;
use std::time::Duration;

use synapsedb_core::change::Change;
use synapsedb_core::history::{Digest, Writer};

use super::lane::{Lane, Step, Stop};
use super::plan::Plan;
use crate::recent::{self, Side};
use crate::spool::SpoolError;

/// Rows that are inserted before the end of their transaction is here: 32 MiB of their names. For more the rest of it
/// is waited for.
const ROWS_MAX: usize = 2 << 20;

/// Rows that are remembered at once: others wait for it.
const NOTED_AT_ONCE: usize = 1000;

/// What a transaction that still comes has inserted so far.
#[derive(Default)]
pub(super) struct Early {
    rows: Vec<Digest>,
    /// The tables that have them.
    tables: BTreeSet<Digest>,
}

impl Early {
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
pub(super) fn is_unfinished(stop: &Stop) -> bool {
    let Stop::Broken(error) = stop else { return false };
    matches!(error.downcast_ref(), Some(SpoolError::Unfinished))
}

impl Lane<'_> {
    /// From now on large transactions are begun before they are whole. Not behind a failure: what failed is applied in
    /// the plain way.
    pub(super) fn begin_early(&mut self) {
        let config = &self.recent.node.config;
        if config.apply_open_pause_ms > 0 {
            self.feed.read_open(Duration::from_millis(config.apply_open_pause_ms));
        }
    }

    /// Waits for the rest of the open transaction, and remembers what it has done.
    pub(super) async fn await_whole(&mut self) -> Step<()> {
        let Some(Early { rows, tables }) = self.early.take() else { return Ok(()) };
        self.feed.whole().await?;
        if self.catalog_has_changed() {
            // A policy that came meanwhile wants to know of every row.
            return Err(SpoolError::Unfinished.into());
        }
        let Some(header) = self.header.clone() else { return Ok(()) };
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
                    closely |= recent::note_row(&mut history, *row, &writer, Side::Remote);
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
