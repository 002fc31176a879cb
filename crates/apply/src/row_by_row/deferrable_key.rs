//! Applies changes to tables with a `DEFERRABLE` primary key, in which two rows can have the same key during a
//! transaction. A change is therefore applied to the row that has all the old values in the stream. The key alone
//! identifies the row only if there were concurrent writes.
//!
//! PostgreSQL enforces such a key with a trigger, which does not fire for an apply worker. These changes therefore
//! never take the fast path, where nothing would report a conflict.

use synapsedb_core::change::{Change, Value};
use synapsedb_core::history::Writer;
use synapsedb_replica::recent::old_values;

use super::ChangeResult;
use super::row::completed;
use crate::worker::ApplyWorker;

impl ApplyWorker<'_> {
    /// Repeats a change if nobody else has written what it meets. Whether it was repeated.
    pub(super) async fn repeat_exactly(
        &mut self,
        plan: usize,
        change: &Change<'_>,
    ) -> ChangeResult<bool> {
        let place = match change {
            Change::Insert { new, .. } => Some(new.to_vec()),
            Change::Update { old: Some(old), new, .. } => {
                // The new row omits an unchanged key that is stored out of line.
                let (new, plan) = (completed(Some(old), new), &self.plans[plan]);
                (plan.row_digest(old_values(old))? != plan.row_digest(&new)?).then_some(new)
            }
            Change::Update { .. } | Change::Delete { .. } | Change::Truncate { .. } => None,
        };
        if let Some(new) = &place
            && self.is_contested(plan, new).await?
        {
            return Ok(false);
        }
        let Some(exact) = &self.plans[plan].exact else { return Ok(false) };
        let statements = exact.statements_by_old_row(change);
        self.write_found(plan, &statements).await
    }

    /// Whether others have written a row with this key, or deleted it, unseen by the open transaction.
    pub(super) async fn is_contested(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
    ) -> ChangeResult<bool> {
        let here = self.read_row(plan, new).await?;
        if here.is_none() {
            self.await_decoded().await?;
        }
        let (row, version) = (self.plans[plan].row_digest(new)?, self.incoming()?);
        let Some(header) = self.cursor.header() else { return Ok(false) };
        let writer = Writer { version, vector: &header.vector };
        let history = self.recent.history();
        let table = self.plans[plan].keys.as_ref().map(|keys| keys.table);
        Ok(here.is_some_and(|here| here.concurrent)
            || history.is_deleted_unseen(row, &writer)
            || table.is_some_and(|table| history.is_truncated_unseen(table, &writer)))
    }
}
