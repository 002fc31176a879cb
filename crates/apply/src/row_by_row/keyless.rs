//! Applies individual changes to tables without a primary key.

use synapsedb_core::change::Change;
use synapsedb_replica::recent::old_values;

use super::conflict_log::Conflict;
use super::row::completed;
use super::{ChangeError, ChangeResult};
use crate::plan::{Plan, RowChange, Shape};
use crate::session::Parameter;
use crate::worker::ApplyWorker;

/// A statement and its parameters.
type Statement<'v> = (String, Vec<Parameter<'v>>);

impl Plan {
    /// The statement for a change that has the whole old row, and its parameters.
    pub(super) fn by_old_row<'v>(&self, change: &RowChange<'_, 'v>) -> Statement<'v> {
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

    /// Like [`Self::by_old_row`], but an update of an identity column becomes a delete and an insert.
    pub(super) fn statements_by_old_row<'v>(&self, change: &Change<'v>) -> Vec<Statement<'v>> {
        match change {
            Change::Update { old: Some(old), new, .. } if self.renumbers(change) => vec![
                self.by_old_row(&RowChange::Delete(old_values(old))),
                self.by_old_row(&RowChange::Insert(&completed(Some(old), new))),
            ],
            _ => RowChange::of(change).iter().map(|change| self.by_old_row(change)).collect(),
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
        let statements = self.plans[plan].statements_by_old_row(change);
        if !self.write_found(plan, &statements).await? && shape != Shape::Insert {
            let conflict = Conflict::new("missing", "skipped").remote(told);
            self.log(plan, conflict).await?;
        }
        Ok(())
    }

    /// Runs statements until one finds no row. Returns whether all have found one.
    pub(super) async fn write_found(
        &mut self,
        plan: usize,
        statements: &[Statement<'_>],
    ) -> ChangeResult<bool> {
        for (sql, parameters) in statements {
            if self.query_table(plan, sql, parameters, 0).await?.affected == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
