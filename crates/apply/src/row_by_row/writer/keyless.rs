//! Applies individual changes to tables without a primary key.

use synapsedb_core::change::Change;
use synapsedb_replica::recent::old_values;
use synapsedb_replica::this_node::ThisNode;

use crate::failure::{ChangeError, ChangeResult};
use crate::plan::Plan;
use crate::plan::shape::{RowChange, Shape};
use crate::row_by_row::conflict_log::{Conflict, log_conflict};
use crate::row_by_row::target::Target;
use crate::row_by_row::toast::completed;
use crate::session::Parameter;

/// A statement and its parameters.
type Statement<'v> = (String, Vec<Parameter<'v>>);

impl Plan {
    /// Whether a missing row may be due to a gap. Its change is then quarantined too, so that the repair knows the row.
    /// Only the slow path notices that a keyless row is missing.
    pub(crate) fn has_keyless_gap(&self, node: &ThisNode) -> bool {
        self.keys.is_none()
            && !node.gaps.is_empty()
            && node.gaps.concerns(&(self.schema.clone(), self.name.clone()))
    }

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

/// Changes one of the equal rows, or logs that none exists.
pub(crate) async fn apply_keyless(
    target: &mut Target<'_>,
    change: &Change<'_>,
) -> ChangeResult<()> {
    let width = target.plan.width();
    let Some(row_change) = RowChange::of(change) else { return Ok(()) };
    let (RowChange::Insert(row) | RowChange::Update(_, row) | RowChange::Delete(row)) = row_change;
    let shape = row_change.shape();
    if row.len() != width {
        return Err(ChangeError::row(format!("a row has {} columns, not {width}", row.len())));
    }
    let statements = target.plan.statements_by_old_row(change);
    if !write_found(target, &statements).await? && shape != Shape::Insert {
        if !target.replay.is_active() && target.plan.has_keyless_gap(&target.recent.node) {
            return Err(ChangeError::row(
                "the row does not exist, and an earlier change is quarantined",
            ));
        }
        let conflict = Conflict::new("missing", "skipped").remote(row);
        log_conflict(target, conflict).await?;
    }
    Ok(())
}

/// Runs statements until one finds no row. Returns whether all have found one.
pub(super) async fn write_found(
    target: &mut Target<'_>,
    statements: &[Statement<'_>],
) -> ChangeResult<bool> {
    for (sql, parameters) in statements {
        if target.query_table(sql, parameters, 0).await?.affected == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}
