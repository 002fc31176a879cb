//! Tracks changes of conflict policies, which appear in the stream as rows of `synapsedb.policy`.

use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_core::policy::{self, TablePolicy};
use synapsedb_core::version::RowVersion;

use super::keys::table_digest;
use super::{RecentWrites, old_values};

/// Whether the rows of a table are policies.
pub fn is_policy(schema: &str, table: &str) -> bool {
    (schema, table) == ("synapsedb", "policy")
}

/// Records a change of a row of `synapsedb.policy`. Returns the table that it names, if any.
pub fn note(
    recent: &RecentWrites,
    relation: &Relation,
    change: &Change<'_>,
    version: RowVersion,
) -> Option<(String, String)> {
    let text = |row: &[Value<'_>], column: &str| -> Option<String> {
        let at = relation.columns.iter().position(|known| known.name == column)?;
        match row.get(at)? {
            Value::Text(text) => Some(String::from_utf8_lossy(text).into_owned()),
            Value::Null | Value::Unchanged | Value::Binary(_) => None,
        }
    };
    // A table without a row, or with a policy that this version does not know, has the default policy.
    let policy = |row: Option<&[Value<'_>]>| -> TablePolicy {
        let told = row.and_then(|row| text(row, "policy"));
        told.and_then(|told| told.parse().ok()).unwrap_or_default()
    };
    let (old, new) = change.rows();
    let (old, new) = (old.map(old_values), new.map(Vec::as_slice));
    let named = new.or(old)?;
    let (schema, table) = (text(named, "schema_name")?, text(named, "table_name")?);
    let change = policy::Change::new(version, policy(old), policy(new));
    recent.history().policy_changed(table_digest(&schema, &table), change);
    Some((schema, table))
}
