//! Resolves the conflicts of a restored stream. The conflict history is not archived, so a conflict shows only as a
//! difference between the local row and the row that the change had found.

use synapsedb_core::change::{Change, OldTuple, Value};
use synapsedb_core::policy::{Policy, TablePolicy};
use synapsedb_replica::recent::old_values;

use super::merge::{Row, add_differences, fold_rows};
use super::row_images::{ColumnValue, RowImages, tuple};
use crate::failure::ChangeResult;
use crate::row_by_row::conflict_log::{Conflict, log_conflict};
use crate::row_by_row::reader::LocalRow;
use crate::row_by_row::target::Target;
use crate::row_by_row::toast::completed;
use crate::row_by_row::writer::RowWriter;

const DETAIL: &str = "resolved during point-in-time recovery, without the conflict history";

/// Resolves a change of a restored stream. Returns false if the caller must still apply it by its commit timestamp.
pub(crate) async fn resolve_restored(
    target: &mut Target<'_>,
    rows: &mut RowWriter,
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
    let row = target.plan.row_digest(key)?;
    let conflict =
        |kind, resolution| Conflict::new(kind, resolution).remote(new.as_deref().unwrap_or(key));
    let Some(here) = rows.reader().read_row(target, key).await? else {
        if is_update {
            // The time of the delete is unknown. Keeping the row loses no data.
            log_restored(target, conflict("update_delete", "apply_remote")).await?;
        }
        return Ok(false);
    };
    let (kind, base) = match (change, old) {
        _ if is_default => return Ok(false),
        (Change::Insert { .. }, _) => ("insert_insert", None),
        (_, Some(OldTuple::Full(old))) if differs(target, old, &here) => {
            (if is_update { "update_update" } else { "delete_update" }, Some(&old[..]))
        }
        _ => return Ok(false),
    };
    if target.plan.row_digest(new.as_deref().unwrap_or(key))? != row {
        log_restored(target, conflict(kind, "apply_remote").local(Some(&here))).await?;
        return Ok(false);
    }
    let merged = merge_restored(target, table, base, new.as_deref(), &here).await?;
    let (merged, version) = (merged.as_deref().map(tuple), target.incoming());
    let is_kept = merged.as_ref() == Some(&here.tuple());
    if !is_kept {
        rows.write_resolved(target, (row, key, version), merged.as_deref(), Some(&here)).await?;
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
    log_restored(target, conflict).await?;
    Ok(true)
}

fn differs(target: &Target<'_>, old: &[Value<'_>], here: &LocalRow) -> bool {
    let mut values = target.plan.columns.iter().zip(old).zip(here.tuple());
    values.any(|((column, old), local)| !column.dropped && has_changed(*old, local))
}

/// Applies a policy to two concurrent writes of the row `base`.
async fn merge_restored(
    target: &mut Target<'_>,
    table: &TablePolicy,
    base: Option<&[Value<'_>]>,
    new: Option<&[Value<'_>]>,
    here: &LocalRow,
) -> ChangeResult<Row> {
    let local = here.tuple();
    let [earlier, later] =
        if here.concurrent { [new, Some(&local[..])] } else { [Some(&local[..]), new] };
    let image = |row: Option<&[Value<'_>]>| {
        row.map(|row| row.iter().map(|value| retain(target, *value)).collect())
    };
    Ok(match (&table.policy, base, earlier, later) {
        (Policy::FirstWriteWins, ..) => image(earlier),
        (Policy::OriginWins(node), ..) => {
            let is_preferred = here.version.is_some_and(|version| version.origin == *node);
            image(if is_preferred { Some(&local) } else { new })
        }
        (Policy::Function(_), ..) => {
            let rows = vec![image(earlier), image(later)];
            fold_rows(target, table, &local, rows).await?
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
            add_differences(target, table, sum.unwrap_or_default(), &[difference]).await?
        }
        (Policy::LastWriteWins | Policy::MergeColumns, ..) => image(later),
    })
}

fn retain(target: &Target<'_>, value: Value<'_>) -> ColumnValue {
    match value {
        Value::Null => ColumnValue::Null,
        Value::Unchanged => ColumnValue::Unchanged,
        Value::Text(bytes) => ColumnValue::Text(target.session.retain(bytes)),
        Value::Binary(bytes) => ColumnValue::Binary(target.session.retain(bytes)),
    }
}

async fn log_restored(target: &mut Target<'_>, conflict: Conflict<'_>) -> ChangeResult<()> {
    log_conflict(target, conflict.detail(DETAIL)).await
}

/// Whether the local value differs from the old value. False if their formats cannot be compared.
fn has_changed(old: Value<'_>, local: Value<'_>) -> bool {
    matches!((old, local), (Value::Null | Value::Text(_), Value::Null | Value::Text(_)))
        && old != local
}
