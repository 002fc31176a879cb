//! Applies changes to tables with a `DEFERRABLE` primary key, in which two rows can have the same key during a
//! transaction. A change is therefore applied to the row that has all the old values in the stream. The key alone
//! identifies the row only if there were concurrent writes.
//!
//! PostgreSQL enforces such a key with a trigger, which does not fire for an apply worker. These changes therefore
//! never take the fast path, where nothing would report a conflict.

use synapsedb_core::change::{Change, Value};
use synapsedb_replica::recent::old_values;

use super::RowWriter;
use super::keyless::write_found;
use crate::failure::ChangeResult;
use crate::row_by_row::target::Target;
use crate::row_by_row::toast::completed;

impl RowWriter {
    /// Applies a change unless its rows were written concurrently. Returns whether it was applied.
    pub(super) async fn apply_by_old_row(
        &mut self,
        target: &mut Target<'_>,
        change: &Change<'_>,
    ) -> ChangeResult<bool> {
        let place = match change {
            Change::Insert { new, .. } => Some(new.to_vec()),
            Change::Update { old: Some(old), new, .. } => {
                // The new row omits an unchanged key that is stored out of line.
                let (new, plan) = (completed(Some(old), new), target.plan);
                (plan.row_digest(old_values(old))? != plan.row_digest(&new)?).then_some(new)
            }
            Change::Update { .. } | Change::Delete { .. } | Change::Truncate { .. } => None,
        };
        if let Some(new) = &place
            && self.is_contested(target, new).await?
        {
            return Ok(false);
        }
        let Some(exact) = &target.plan.exact else { return Ok(false) };
        let statements = exact.statements_by_old_row(change);
        write_found(target, &statements).await
    }

    /// Whether a row with this key was written or deleted concurrently.
    pub(super) async fn is_contested(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
    ) -> ChangeResult<bool> {
        let here = self.reader.read_row(target, new).await?;
        if here.is_none() {
            target.await_decoded().await?;
        }
        let (row, writer) = (target.plan.row_digest(new)?, target.writer());
        let history = target.recent.history();
        let table = target.plan.keys.as_ref().map(|keys| keys.table);
        Ok(here.is_some_and(|here| here.concurrent)
            || history.is_deleted_unseen(row, &writer)
            || table.is_some_and(|table| history.is_truncated_unseen(table, &writer)))
    }
}
