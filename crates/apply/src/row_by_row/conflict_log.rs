//! Logs a resolved conflict as a row of `synapsedb.conflict`, in the transaction that resolves it.

use synapsedb_core::change::{Tuple, Value};
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_replica::this_node::clock::sql_time;

use super::logged_row::LoggedRow;
use super::reader::LocalRow;
use super::statement::{self, StoredStatement};
use super::target::Target;
use crate::failure::ChangeResult;
use crate::plan::Plan;
use crate::session::Parameter;

/// An entry of the conflict log.
pub(super) struct Conflict<'a> {
    kind: &'static str,
    resolution: &'static str,
    remote_row: Option<&'a [Value<'a>]>,
    local_row: Option<&'a LocalRow>,
    local: Option<RowVersion>,
    detail: Option<&'static str>,
    policy: Option<String>,
    /// Identifies the row and the writes that its policy has resolved together.
    settled: Option<String>,
    /// The row that the conflict deletes, which is kept until an operator dismisses it.
    kept_row: Option<Tuple<'a>>,
}

impl<'a> Conflict<'a> {
    pub(super) fn new(kind: &'static str, resolution: &'static str) -> Self {
        Self {
            kind,
            resolution,
            remote_row: None,
            local_row: None,
            local: None,
            detail: None,
            policy: None,
            settled: None,
            kept_row: None,
        }
    }

    /// The incoming row takes a unique value from the `holder`, which is deleted.
    pub(super) fn displacing(holder: &'a LocalRow, new: &'a [Value<'a>]) -> Self {
        Self::new("unique", "apply_remote").remote(new).local(Some(holder)).keeping(holder.tuple())
    }

    /// The row that the conflict deletes.
    pub(super) fn keeping(mut self, row: Tuple<'a>) -> Self {
        self.kept_row = Some(row);
        self
    }

    /// The incoming row, without the values that an update has omitted.
    pub(super) fn remote(mut self, row: &'a [Value<'a>]) -> Self {
        self.remote_row = Some(row).filter(|row| !row.is_empty());
        self
    }

    /// The local row before the change.
    pub(super) fn local(mut self, row: Option<&'a LocalRow>) -> Self {
        if let Some(row) = row {
            self.local_row = Some(row);
            self.local = row.version;
        }
        self
    }

    /// The writer of a row that no longer exists on this node.
    pub(super) fn deleted(mut self, version: Option<RowVersion>) -> Self {
        self.local = self.local.or(version);
        self
    }

    /// The non-default policy that resolved the conflict, and the identifier of the writes involved.
    pub(super) fn policy(mut self, policy: String, settled: String) -> Self {
        (self.policy, self.settled) = (Some(policy), Some(settled));
        self
    }

    /// An explanation for the operator.
    pub(super) fn detail(mut self, detail: &'static str) -> Self {
        self.detail = Some(detail);
        self
    }
}

pub(super) async fn log_conflict(
    target: &mut Target<'_>,
    conflict: Conflict<'_>,
) -> ChangeResult<()> {
    let table = format!("{}.{}", target.plan.schema, target.plan.name);
    if table == "synapsedb.global_object" {
        // The table holds password verifiers, which readers of the log must not see.
        return Ok(());
    }
    if matches!(&*table, "synapsedb.probe" | "synapsedb.sequence_taken") {
        // After a restore, an agent rewrites its own rows while their archived versions are being applied.
        return Ok(());
    }
    let entry = log_entry(target, &conflict);
    target.session.expect_owner_code();
    target.query(&entry.sql, &entry.parameters()).await?;
    target.record_conflict();
    target.recent.node.metrics.conflict(conflict.kind, &table);
    Ok(())
}

/// The statement that logs a conflict.
pub(super) fn log_entry(target: &Target<'_>, conflict: &Conflict<'_>) -> StoredStatement {
    let plan = target.plan;
    let Plan { schema, name: table, .. } = plan;
    let remote = conflict.remote_row.map(|row| LoggedRow::new(plan, row));
    let key = conflict.remote_row.map(|row| statement::json(plan, row, true));
    let local_json = conflict.local_row.and_then(|row| row.json.as_deref());
    let large_local = conflict.local_row.filter(|row| row.json.is_none());
    let large_local = large_local.map(|row| LoggedRow::new(plan, &row.tuple()));
    let detail = detail(conflict.detail, [("local", &large_local), ("remote", &remote)]);
    let vector = serde_json::to_string(&target.header.vector).unwrap_or_else(|_| "{}".to_owned());
    let (lsn, time) = (target.header.commit_lsn.to_string(), sql_time(target.header.commit_time));
    let (origin, local_node) = (
        target.incoming().origin.to_string(),
        conflict.local.map(|local| local.origin.to_string()),
    );
    let local_lsn = conflict.local.map(|local| local.lsn.to_string());
    let local_time = conflict.local.map(|local| sql_time(local.commit_time));
    let texts = [
        Some(schema.as_str()),
        Some(table.as_str()),
        Some(conflict.kind),
        Some(conflict.resolution),
        Some(conflict.policy.as_deref().unwrap_or("last_write_wins")),
        key.as_deref(),
        large_local.as_ref().map(|row| row.json.as_str()).or(local_json),
        remote.as_ref().map(|row| row.json.as_str()),
        local_node.as_deref(),
        local_lsn.as_deref(),
        local_time.as_deref(),
        Some(origin.as_str()),
        Some(lsn.as_str()),
        Some(time.as_str()),
        Some(vector.as_str()),
        detail.as_deref(),
        conflict.settled.as_deref(),
    ];
    let mut parameters = Vec::from(texts.map(Parameter::optional));
    let local_sql = large_local.as_ref().map(|row| row.sql(7, &mut parameters));
    let remote_sql = remote.as_ref().map(|row| row.sql(8, &mut parameters));
    let kept_sql = conflict.kept_row.as_ref().map(|row| kept_row_sql(plan, row, &mut parameters));
    let rows = [
        ("kept_row", kept_sql.as_deref().unwrap_or("null")),
        ("local_row", local_sql.as_deref().unwrap_or("$7::jsonb")),
        ("remote_row", remote_sql.as_deref().unwrap_or("$8::jsonb")),
    ];
    let sql = quote::fill(include_str!("sql/insert_conflict.sql"), &rows);
    StoredStatement::new(target.session, sql, &parameters)
}

/// Appends the row's values to `parameters`, and returns an expression for `kept_row`. Unlike `jsonb`, it preserves
/// every value exactly, at any size.
fn kept_row_sql<'a>(plan: &Plan, row: &[Value<'a>], parameters: &mut Vec<Parameter<'a>>) -> String {
    let mut elements = Vec::new();
    for (column, value) in plan.columns.iter().zip(row).filter(|(column, _)| column.insertable()) {
        parameters.push(match *value {
            Value::Null => Parameter::Null,
            Value::Text(text) => Parameter::Text(text),
            Value::Unchanged | Value::Binary(_) => continue,
        });
        elements.push(format!(
            "{}, ${}::text",
            quote::literal(&column.local.name),
            parameters.len()
        ));
    }
    format!("array[{}]::text[]", elements.join(", "))
}

/// Adds to the detail of a conflict which values were too large for the log.
fn detail(detail: Option<&str>, rows: [(&str, &Option<LoggedRow<'_>>); 2]) -> Option<String> {
    let omitted = rows.into_iter().filter_map(|(side, row)| {
        let columns = &row.as_ref().filter(|row| !row.omitted.is_empty())?.omitted;
        Some(format!("too large for {side}_row: {}", columns.join(", ")))
    });
    let parts: Vec<_> = detail.map(str::to_owned).into_iter().chain(omitted).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}
