//! Applies individual changes to tables without a primary key.

use synapsedb_core::change::Change;

use super::conflict_log::Conflict;
use super::row::completed;
use super::{ChangeError, ChangeResult};
use crate::apply::plan::{Plan, RowChange, Shape};
use crate::apply::session::Parameter;
use crate::apply::worker::ApplyWorker;

impl Plan {
    /// The statement for a change that has the whole old row, and its parameters.
    pub(super) fn by_old_row<'v>(
        &self,
        change: &RowChange<'_, 'v>,
    ) -> (String, Vec<Parameter<'v>>) {
        let statement = |change: &RowChange<'_, 'v>| {
            (self.unchecked(&change.shape()), self.parameters(change, None))
        };
        match change {
            RowChange::Update(old, new) => {
                statement(&RowChange::Update(old, &self.assigned(old, new)))
            }
            RowChange::Insert(_) | RowChange::Delete(_) => statement(change),
        }
    }
}

impl ApplyWorker<'_> {
    /// A row of a table without a primary key: one of the equal rows is changed, or there is none.
    pub(super) async fn keyless(&mut self, plan: usize, change: &Change<'_>) -> ChangeResult<()> {
        let width = self.plans[plan].width();
        let Some(row_change) = RowChange::of(change) else { return Ok(()) };
        let (RowChange::Insert(told) | RowChange::Update(_, told) | RowChange::Delete(told)) =
            row_change;
        let shape = row_change.shape();
        if told.len() != width {
            return Err(ChangeError::row(format!("a row has {} columns, not {width}", told.len())));
        }
        if let Change::Update { old: Some(old), new, .. } = change
            && self.plans[plan].renumbers(change)
        {
            // Only an insert may say the number of a row.
            let relation = change.relation();
            let gone = Change::Delete { relation, old: old.clone() };
            Box::pin(self.keyless(plan, &gone)).await?;
            let new = completed(Some(old), new);
            return Box::pin(self.keyless(plan, &Change::Insert { relation, new })).await;
        }
        let (sql, parameters) = self.plans[plan].by_old_row(&row_change);
        let answer = self.query_table(plan, &sql, &parameters, 0).await?;
        if answer.affected == 0 && shape != Shape::Insert {
            let conflict = Conflict::new("missing", "skipped").remote(told);
            self.log(plan, conflict).await?;
        }
        Ok(())
    }
}
