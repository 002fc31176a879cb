//! Generates the SQL that reads and locks rows on the slow path, and encodes rows as JSON.

use std::fmt::Write as _;

use synapsedb_core::change::Value;
use synapsedb_pg::quote;

use crate::apply::plan::Plan;
use crate::spool::LARGE_BYTES;

/// Columns of a row that [`read`] puts before its values: `xmin`, the number of the writer's origin, its commit time in
/// microseconds since 1970, the row as JSON unless it is large, the node that wrote it if it has no origin, whether
/// that only rewrote it, and [`HAS_WRAPPED`].
pub(super) const VALUES_FROM: usize = 7;

/// Whether the server has reused transaction IDs, or is about to.
pub(super) const HAS_WRAPPED: &str =
    "(select pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) > '4200000000')::text";

/// Reads and locks the rows that `condition` finds. The values are those of the plan's columns in the type's own text
/// form, as the stream has them.
///
/// The writer is told in the select list, since that is computed again when the row has changed while its lock was
/// waited for. The lock does not conflict with the foreign key check of a prepared vote, which may commit only later in
/// the same stream.
pub(super) fn read(plan: &Plan, condition: &str) -> String {
    let mut values = String::new();
    for column in &plan.columns {
        let _ = write!(values, ", {}", column.text_sql());
    }
    format!(
        "select t.xmin::text, \
         (pg_catalog.pg_xact_commit_timestamp_origin(t.xmin)).roident::text, \
         (extract(epoch from (pg_catalog.pg_xact_commit_timestamp_origin(t.xmin)).\"timestamp\") \
         * 1000000)::bigint::text, \
         (select whole::text from pg_catalog.row_to_json(t.*) whole \
         where pg_catalog.octet_length(whole::text) < {LARGE_BYTES}), ({})::text, \
         (exists (select from synapsedb.altered r where r.xmin = t.xmin and r.dropped_column is null))::text, \
         {HAS_WRAPPED}{values} from only {} as t where {condition}{} for no key update of t",
        plan.check.without_origin("t"),
        plan.table(),
        plan.guard()
    )
}

/// The number of columns that [`read`] returns.
pub(super) fn read_width(plan: &Plan) -> usize {
    VALUES_FROM + plan.width()
}

/// The condition that a unique index finds a row which is not the one of the key; the values of the index come first
/// among the parameters, then those of the key.
pub(super) fn holder(plan: &Plan, columns: &[String]) -> String {
    let type_of = |name: &str| {
        let column = plan.columns.iter().find(|column| column.local.name == *name);
        column.map_or("text", |column| column.local.type_name.as_str())
    };
    let held = columns.iter().enumerate().map(|(index, name)| {
        let (ident, type_name) = (quote::ident(name), type_of(name));
        format!("t.{ident} is not distinct from ${}::{type_name}", index + 1)
    });
    let held: Vec<_> = held.collect();
    format!("{} and not ({})", held.join(" and "), plan.found(columns.len() + 1))
}

/// A row of the stream as a JSON object of texts; what an update did not send is left out.
pub(super) fn json(plan: &Plan, row: &[Value<'_>], keys_only: bool) -> String {
    let columns = plan.columns.iter().zip(row).filter(|(column, _)| column.key || !keys_only);
    let entries = columns.filter_map(|(column, value)| {
        let value = match value {
            Value::Null => serde_json::Value::Null,
            Value::Text(text) => String::from_utf8_lossy(text).into_owned().into(),
            Value::Unchanged | Value::Binary(_) => return None,
        };
        Some((column.local.name.clone(), value))
    });
    serde_json::Value::Object(entries.collect()).to_string()
}
