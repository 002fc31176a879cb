//! Makes an update recompute exactly the generated columns that it recomputed on its origin.
//!
//! PostgreSQL recomputes a column whenever one of its inputs is assigned. The result can differ from the stored value
//! if a function was replaced or reads settings, so the inputs that the writer did not assign are not assigned here.

use serde::Deserialize;
use synapsedb_core::change::{Change, OldTuple, Tuple, Value};
use synapsedb_pg::quote;

use super::Plan;
use super::column::PlanColumn;

/// A row of `synapsedb.generated_inputs()`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct GeneratedColumn {
    name: String,
    inputs: Vec<String>,
}

impl Plan {
    /// Whether the column is an input that the writer's statement did not assign. A trigger may still have changed it.
    pub(super) fn is_unassigned(&self, column: &PlanColumn) -> bool {
        self.generated_where(false).any(|generated| generated.inputs.contains(&column.local.name))
    }

    /// Whether the old row of an update shows that an unassigned input has changed.
    pub(crate) fn changes_unassigned(&self, change: &Change<'_>) -> bool {
        let Change::Update { old: Some(OldTuple::Full(old)), new, .. } = change else {
            return false;
        };
        self.columns.iter().zip(old.iter().zip(new)).any(|(column, (old, new))| {
            self.is_unassigned(column) && *new != Value::Unchanged && old != new
        })
    }

    /// Whether rows that are equal in the stream can differ in their generated columns.
    pub(super) fn has_hidden_values(&self) -> bool {
        !self.expressions.generated.is_empty()
    }

    /// Whether the writer's statement kept a generated value, which could change if the row were inserted again.
    pub(crate) fn keeps_generated(&self) -> bool {
        self.generated_where(false).next().is_some()
    }

    /// Whether an update may change a `GENERATED ALWAYS` identity column in a row that keeps a generated value. The
    /// column then has to be assigned, which is possible while the table's checks are skipped.
    pub(crate) fn must_assign_identity(&self, change: &Change<'_>) -> bool {
        matches!(change, Change::Update { .. })
            && self.keeps_generated()
            && (self.renumbers(change) || self.columns.iter().any(PlanColumn::compared))
    }

    /// Whether a vote may have applied an update by inserting the row again, and so computed other values.
    pub(crate) fn may_be_recomputed_by_vote(&self) -> bool {
        self.has_hidden_values() && self.columns.iter().any(PlanColumn::compared)
    }

    /// The new row without the unassigned inputs that have the same value in `old`.
    pub(crate) fn assigned<'v>(&self, old: &[Value<'_>], new: &[Value<'v>]) -> Tuple<'v> {
        let values = self.columns.iter().zip(new).enumerate().map(|(place, (column, new))| {
            let is_omitted = self.is_unassigned(column) && old.get(place) == Some(new);
            if is_omitted { Value::Unchanged } else { *new }
        });
        values.collect()
    }

    /// The SET list of an update with these assignments, which is never empty if any column can be assigned.
    pub(super) fn set_list(&self, assignments: impl Iterator<Item = String>) -> String {
        let mut all: Vec<_> = assignments.collect();
        // The stream omits a TOASTed input that the writer has assigned to itself.
        for column in self.columns.iter().filter(|it| it.updatable() && !self.is_unassigned(it)) {
            if self.generated_where(true).any(|it| it.inputs.contains(&column.local.name)) {
                let name = quote::ident(&column.local.name);
                if !all.iter().any(|assignment| assignment.starts_with(&format!("{name} = "))) {
                    all.push(format!("{name} = t.{name}"));
                }
            }
        }
        if all.is_empty() {
            let updatable = self.columns.iter().filter(|column| column.updatable());
            let first = updatable.min_by_key(|column| self.is_unassigned(column));
            all.extend(
                first.map(|column| format!("{0} = t.{0}", quote::ident(&column.local.name))),
            );
        }
        all.join(", ")
    }

    /// The generated columns that the writer did or did not recompute. Empty if the origin has sent no settings.
    fn generated_where(&self, is_recomputed: bool) -> impl Iterator<Item = &GeneratedColumn> {
        self.expressions.generated.iter().filter(move |column| {
            self.settings.as_ref().is_some_and(|it| it.recomputes(&column.name) == is_recomputed)
        })
    }
}
