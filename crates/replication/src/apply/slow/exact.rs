//! Rows of tables whose primary key is `DEFERRABLE`: within a transaction, two of them may have the same key. So a
//! change is repeated on the very row that had the values of the stream; only where others have written meanwhile, the
//! key decides.
//!
//! PostgreSQL does not check such a key for an applier (it does so by a trigger), which is why none of these changes
//! goes the fast way: nothing would tell of a conflict.

use synapsedb_core::change::{Change, Value};
use synapsedb_core::history::Writer;

use super::Settled;
use crate::apply::lane::Lane;
use crate::apply::plan::RowChange;

impl Lane<'_> {
    /// Repeats a change if nobody else has written what it meets. Whether it was repeated.
    pub(super) async fn repeat_exactly(
        &mut self,
        plan: usize,
        change: &Change<'_>,
    ) -> Settled<bool> {
        let Some(row_change) = RowChange::of(change) else { return Ok(false) };
        let place: Option<&[Value<'_>]> = match &row_change {
            RowChange::Insert(new) => Some(new),
            RowChange::Update(old, new) if self.digest(plan, old)? != self.digest(plan, new)? => {
                Some(new)
            }
            RowChange::Update(..) | RowChange::Delete(_) => None,
        };
        if let Some(new) = place
            && self.is_contested(plan, new).await?
        {
            return Ok(false);
        }
        let Some(exact) = &self.plans[plan].exact else { return Ok(false) };
        let (sql, parameters) =
            (exact.unchecked(&row_change.shape()), exact.parameters(&row_change, None));
        Ok(self.ask_table(plan, &sql, &parameters, 0).await?.affected > 0)
    }

    /// Whether others have written a row with this key, or deleted it, unseen by the open transaction.
    async fn is_contested(&mut self, plan: usize, new: &[Value<'_>]) -> Settled<bool> {
        let here = self.read_row(plan, new).await?;
        if here.is_none() {
            self.await_decoded().await?;
        }
        let (row, version) = (self.digest(plan, new)?, self.incoming()?);
        let Some(header) = &self.header else { return Ok(false) };
        let writer = Writer { version, vector: &header.vector };
        let history = self.recent.history();
        let table = self.plans[plan].keys.as_ref().map(|keys| keys.table);
        Ok(here.is_some_and(|here| here.concurrent)
            || history.is_deleted_unseen(row, &writer)
            || table.is_some_and(|table| history.is_truncated_unseen(table, &writer)))
    }
}
