//! Resolves the conflicts of a restored stream. The conflict history is not archived, so a conflict shows only as a
//! difference between the local row and the row that the change had found.

use synapsedb_core::change::{Change, OldTuple, Value};
use synapsedb_core::policy::{Policy, TablePolicy};
use synapsedb_replica::recent::old_values;

use super::ChangeResult;
use super::conflict_log::Conflict;
use super::merge::Row;
use super::row::{LocalRow, completed};
use super::row_images::{ColumnValue, RowImages, tuple};
use crate::worker::ApplyWorker;

const DETAIL: &str = "resolved during point-in-time recovery, without the conflict history";

impl ApplyWorker<'_> {
    /// Whether the table's policy needs the conflict history, so that the fast path would miss conflicts.
    pub(crate) fn lacks_history(&self, plan: usize) -> bool {
        self.source.is_restored
            && self.plans[plan].keys.as_ref().is_some_and(|keys| keys.policy().is_some())
    }

    /// Returns false if the change remains to be applied by its commit timestamp.
    pub(super) async fn resolve_restored(
        &mut self,
        plan: usize,
        table: &TablePolicy,
        change: &Change<'_>,
    ) -> ChangeResult<bool> {
        let (old, new) = change.rows();
        let new = new.map(|new| completed(old, new));
        let Some(key) = old.map(old_values).or(new.as_deref()) else {
            return Ok(false);
        };
        let (is_update, is_default) =
            (matches!(change, Change::Update { .. }), *table == TablePolicy::default());
        if is_default && !is_update {
            return Ok(false);
        }
        let row = self.plans[plan].row_digest(key)?;
        let conflict = |kind, resolution| {
            Conflict::new(kind, resolution).remote(new.as_deref().unwrap_or(key))
        };
        let Some(here) = self.read_row(plan, key).await? else {
            if is_update {
                // The time of the delete is unknown. Keeping the row loses no data.
                self.log_restored(plan, conflict("update_delete", "apply_remote")).await?;
            }
            return Ok(false);
        };
        let (kind, base) = match (change, old) {
            _ if is_default => return Ok(false),
            (Change::Insert { .. }, _) => ("insert_insert", None),
            (_, Some(OldTuple::Full(old))) if self.differs(plan, old, &here) => {
                (if is_update { "update_update" } else { "delete_update" }, Some(&old[..]))
            }
            _ => return Ok(false),
        };
        if self.plans[plan].row_digest(new.as_deref().unwrap_or(key))? != row {
            self.log_restored(plan, conflict(kind, "apply_remote").local(Some(&here))).await?;
            return Ok(false);
        }
        let merged = self.merge_restored(plan, table, base, new.as_deref(), &here).await?;
        let (merged, version) = (merged.as_deref().map(tuple), self.incoming()?);
        let is_kept = merged.as_ref() == Some(&here.tuple());
        if !is_kept {
            self.write_ruled(plan, (row, key, version), merged.as_deref(), Some(&here)).await?;
        }
        let resolution = if is_kept {
            "keep_local"
        } else if merged == new {
            "apply_remote"
        } else {
            "merged"
        };
        let conflict =
            conflict(kind, resolution).local(Some(&here)).policy(table.to_string(), String::new());
        self.log_restored(plan, conflict).await?;
        Ok(true)
    }

    fn differs(&self, plan: usize, old: &[Value<'_>], here: &LocalRow) -> bool {
        let mut values = self.plans[plan].columns.iter().zip(old).zip(here.tuple());
        values.any(|((column, old), local)| !column.gone && has_changed(*old, local))
    }

    /// Applies a policy to two concurrent writes of the row `base`.
    async fn merge_restored(
        &mut self,
        plan: usize,
        table: &TablePolicy,
        base: Option<&[Value<'_>]>,
        new: Option<&[Value<'_>]>,
        here: &LocalRow,
    ) -> ChangeResult<Row> {
        let local = here.tuple();
        let [earlier, later] =
            if here.concurrent { [new, Some(&local[..])] } else { [Some(&local[..]), new] };
        let image = |row: Option<&[Value<'_>]>| {
            row.map(|row| row.iter().map(|value| self.retain(*value)).collect())
        };
        Ok(match (&table.policy, base, earlier, later) {
            (Policy::FirstWriteWins, ..) => image(earlier),
            (Policy::OriginWins(node), ..) => {
                let is_preferred = here.version.is_some_and(|version| version.origin == *node);
                image(if is_preferred { Some(&local) } else { new })
            }
            (Policy::Function(_), ..) => {
                let rows = vec![image(earlier), image(later)];
                self.folded(plan, table, &local, rows).await?
            }
            (Policy::MergeColumns, Some(base), Some(earlier), Some(later)) => {
                let columns = base.iter().zip(earlier).zip(later);
                let merged = columns
                    .map(|((base, earlier), later)| if base == later { *earlier } else { *later });
                image(Some(&merged.collect::<Vec<_>>()))
            }
            (Policy::LastWriteWins, .., Some(_)) => {
                let (sum, difference) =
                    (image(later), RowImages { old: image(base), new: image(earlier) });
                self.add_differences(plan, table, sum.unwrap_or_default(), &[difference]).await?
            }
            (Policy::LastWriteWins | Policy::MergeColumns, ..) => image(later),
        })
    }

    fn retain(&self, value: Value<'_>) -> ColumnValue {
        match value {
            Value::Null => ColumnValue::Null,
            Value::Unchanged => ColumnValue::Unchanged,
            Value::Text(bytes) => ColumnValue::Text(self.session.retain(bytes)),
            Value::Binary(bytes) => ColumnValue::Binary(self.session.retain(bytes)),
        }
    }

    async fn log_restored(&mut self, plan: usize, conflict: Conflict<'_>) -> ChangeResult<()> {
        self.log(plan, conflict.detail(DETAIL)).await
    }
}

/// Values in different formats cannot be compared.
fn has_changed(old: Value<'_>, local: Value<'_>) -> bool {
    matches!((old, local), (Value::Null | Value::Text(_), Value::Null | Value::Text(_)))
        && old != local
}
