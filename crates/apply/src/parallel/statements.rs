//! Binds changes to the statements of their plans, which are those of the fast path.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::change::Change;

use crate::plan::Plan;
use crate::plan::shape::{BATCH_ROWS_MIN, RowChange, Shape};
use crate::pool::group::{BoundStatement, NamedSql, OwnedParameter};

/// The most rows in one statement. Each row may read many pages, and the statement timeout must not expire.
const BATCH_ROWS_MAX: usize = 64;

/// The statements that workers have been given, by plan number and shape.
#[derive(Default)]
pub(super) struct StatementCache {
    statements: HashMap<(usize, Shape), Arc<NamedSql>>,
    names_used: u64,
}

impl StatementCache {
    pub(super) fn clear(&mut self) {
        self.statements.clear();
    }

    /// The statements for consecutive changes of one transaction, which may overwrite rows committed up to `bound`.
    pub(super) fn bind(
        &mut self,
        plan: &Plan,
        mut changes: &[Change<'_>],
        bound: &str,
    ) -> Result<Vec<BoundStatement>> {
        let mut statements = Vec::new();
        while let Some(first) = changes.first().and_then(RowChange::of) {
            let shape = first.shape();
            let (batch, rest) = changes.split_at(batch_length(plan, &shape, changes).max(1));
            changes = rest;
            if batch.len() >= BATCH_ROWS_MIN
                && let Some(arrays) = plan.arrays(&shape, batch)?
            {
                let mut parameters: Vec<_> =
                    arrays.into_iter().map(OwnedParameter::Binary).collect();
                if shape != Shape::Insert {
                    let expected = [bound.to_owned(), batch.len().to_string()];
                    parameters.extend(expected.map(|text| OwnedParameter::Text(text.into_bytes())));
                }
                statements.push(BoundStatement { sql: self.sql(plan, shape.many()), parameters });
                continue;
            }
            let sql = self.sql(plan, shape);
            for change in batch.iter().filter_map(RowChange::of) {
                let parameters = plan.parameters(&change, Some(bound.as_bytes()));
                let parameters = parameters.into_iter().map(OwnedParameter::new).collect();
                statements.push(BoundStatement { sql: sql.clone(), parameters });
            }
        }
        Ok(statements)
    }

    fn sql(&mut self, plan: &Plan, shape: Shape) -> Arc<NamedSql> {
        let entry = self.statements.entry((plan.number, shape));
        let statement = entry.or_insert_with_key(|(_, shape)| {
            self.names_used += 1;
            Arc::new(NamedSql { name: format!("r{}", self.names_used), sql: plan.sql(shape) })
        });
        statement.clone()
    }
}

/// How many of the leading changes have this shape, and can be combined into one statement.
fn batch_length(plan: &Plan, shape: &Shape, changes: &[Change<'_>]) -> usize {
    let mut rows = HashSet::new();
    let changes = changes.iter().take(BATCH_ROWS_MAX).map_while(RowChange::of);
    changes
        .take_while(|change| {
            change.shape() == *shape
                && plan.takes_many(change)
                && plan.row_of(change).is_none_or(|row| rows.insert(row))
        })
        .count()
}
