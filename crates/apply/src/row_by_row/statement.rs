//! Generates the SQL that reads and locks rows on the slow path, and encodes rows as JSON.

use std::fmt::Write as _;

use bytes::Bytes;
use synapsedb_core::change::Value;
use synapsedb_pg::quote;
use synapsedb_replica::recent::equality::equal;
use synapsedb_replica::recent::keys::UniqueIndex;
use synapsedb_spool::LARGE_BYTES;

use super::target::Target;
use crate::plan::{Plan, parameter};
use crate::session::{ApplySession, Parameter};

/// The number of columns that [`read`] returns before the row's values: `xmin`, the number of the writer's origin, the
/// commit time in microseconds since 1970, the row as JSON unless it is large, the node that wrote the row if the row
/// has no origin, whether the writer only rewrote the row, and [`HAS_WRAPPED`].
pub(super) const VALUES_FROM: usize = 7;

/// Whether the server has reused transaction IDs, or is about to.
pub(super) const HAS_WRAPPED: &str =
    "(select pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) > '4200000000')::text";

/// Reads and locks the rows that `condition` finds. The values are those of the plan's columns in the type's own text
/// form, as the stream has them.
///
/// The writer is computed in the select list, which the server evaluates again if the row changes during the lock wait.
/// The lock does not conflict with the foreign key check of a prepared vote, which may commit only later in the same
/// stream.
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

/// The condition that another row has the values of `new` in a unique index, and its parameters. `None` if no row can
/// have them, or if the change lacks one of them.
pub(super) fn holder<'v>(
    plan: &Plan,
    index: &UniqueIndex,
    new: &[Value<'v>],
) -> Option<(String, Vec<Parameter<'v>>)> {
    let (mut conditions, mut parameters) = (Vec::new(), Vec::new());
    for name in &index.columns {
        let (column, value) = plan
            .columns
            .iter()
            .zip(new)
            .find(|(column, _)| column.local.name == *name && !column.dropped)?;
        let held = format!("t.{}", quote::ident(name));
        conditions.push(match value {
            // Unlike IS NULL, this is false for a composite value whose fields are null.
            Value::Null if index.nulls_equal => format!("{held} is not distinct from null"),
            Value::Null | Value::Unchanged => return None,
            Value::Text(_) | Value::Binary(_) => {
                parameters.push(parameter(*value));
                let value = format!("${}", parameters.len());
                equal(index.equality(name), &held, &value, &column.local.type_name)
            }
        });
    }
    conditions.push(format!("not ({})", plan.found(parameters.len() + 1)));
    plan.push_key(new, &mut parameters);
    Some((conditions.join(" and "), parameters))
}

/// A row of the stream as a JSON object of strings, without the values that an update has omitted.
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

/// A statement that owns its parameters.
pub(super) struct StoredStatement {
    pub(super) sql: String,
    /// The values, and whether each is in binary format.
    pub(super) parameters: Vec<Option<(Bytes, bool)>>,
}

impl StoredStatement {
    /// Keeps the parameters, without copying the large values that the session shares.
    pub(super) fn new(session: &ApplySession, sql: String, parameters: &[Parameter<'_>]) -> Self {
        let owned = |parameter: &Parameter<'_>| match parameter {
            Parameter::Null => None,
            Parameter::Text(bytes) => Some((session.retain(bytes), false)),
            Parameter::Binary(bytes) => Some((session.retain(bytes), true)),
        };
        Self { sql, parameters: parameters.iter().map(owned).collect() }
    }

    /// A statement that writes to a plan's table.
    pub(super) fn on_table(target: &Target<'_>, sql: &str, parameters: &[Parameter<'_>]) -> Self {
        let Target { session, plan, .. } = target;
        if !plan.resolves_as_owner() {
            return Self::new(session, sql.to_owned(), parameters);
        }
        match plan.for_owner(sql, parameters) {
            Ok((statement, large)) => Self::new(session, statement.count(), &large),
            // The server would refuse such a value too.
            Err(_) => Self::new(session, "select synapsedb.unmet()".to_owned(), &[]),
        }
    }

    pub(super) fn parameters(&self) -> Vec<Parameter<'_>> {
        let all = self.parameters.iter().map(|parameter| match parameter {
            None => Parameter::Null,
            Some((bytes, false)) => Parameter::Text(bytes),
            Some((bytes, true)) => Parameter::Binary(bytes),
        });
        all.collect()
    }
}
