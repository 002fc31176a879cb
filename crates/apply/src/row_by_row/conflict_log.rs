//! Logs a resolved conflict as a row of `synapsedb.conflict`, in the transaction that resolves it.

use synapsedb_core::change::Value;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_replica::this_node::clock::sql_time;

use super::local_writes::StoredStatement;
use super::logged_row::LoggedRow;
use super::row::LocalRow;
use super::{ChangeError, ChangeResult, statement};
use crate::session::Parameter;
use crate::worker::ApplyWorker;

/// What is to be written down.
pub(super) struct Conflict<'a> {
    kind: &'static str,
    resolution: &'static str,
    remote_row: Option<&'a [Value<'a>]>,
    local_row: Option<&'a LocalRow>,
    local: Option<RowVersion>,
    detail: Option<&'static str>,
    policy: Option<String>,
    /// What names the row and the writes that its policy has settled together.
    settled: Option<String>,
}

impl<'a> Conflict<'a> {
    /// A conflict of this kind with this outcome.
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
        }
    }

    /// The incoming row; of an update, without what it did not send.
    pub(super) fn remote(mut self, row: &'a [Value<'a>]) -> Self {
        self.remote_row = Some(row).filter(|row| !row.is_empty());
        self
    }

    /// The row that was here.
    pub(super) fn local(mut self, row: Option<&'a LocalRow>) -> Self {
        if let Some(row) = row {
            self.local_row = Some(row);
            self.local = row.version;
        }
        self
    }

    /// The writer of the row that is no longer here.
    pub(super) fn deleted(mut self, version: Option<RowVersion>) -> Self {
        self.local = self.local.or(version);
        self
    }

    /// What settled it, if not last write wins, and what was settled together.
    pub(super) fn policy(mut self, policy: String, settled: String) -> Self {
        (self.policy, self.settled) = (Some(policy), Some(settled));
        self
    }

    /// What else a person should know.
    pub(super) fn detail(mut self, detail: &'static str) -> Self {
        self.detail = Some(detail);
        self
    }
}

impl ApplyWorker<'_> {
    pub(super) async fn log(&mut self, plan: usize, conflict: Conflict<'_>) -> ChangeResult<()> {
        let table = format!("{}.{}", self.plans[plan].schema, self.plans[plan].name);
        if table == "synapsedb.global_object" {
            // It holds the passwords' verifiers, and who may read the log may not read those.
            return Ok(());
        }
        if matches!(&*table, "synapsedb.probe" | "synapsedb.sequence_taken") {
            // After a restore, an agent writes its own rows anew while their archived versions are being applied.
            return Ok(());
        }
        let entry = self.entry(plan, &conflict)?;
        self.session.expect_owner_code();
        self.query(&entry.sql, &entry.parameters()).await?;
        self.mode.met_conflict();
        self.recent.node.metrics.conflict(conflict.kind, &table);
        Ok(())
    }

    /// The statement that writes it down.
    pub(super) fn entry(
        &self,
        plan: usize,
        conflict: &Conflict<'_>,
    ) -> ChangeResult<StoredStatement> {
        let described = &self.plans[plan];
        let (schema, table) = (described.schema.clone(), described.name.clone());
        let remote = conflict.remote_row.map(|row| LoggedRow::new(described, row));
        let key = conflict.remote_row.map(|row| statement::json(described, row, true));
        let local_json = conflict.local_row.and_then(|row| row.json.as_deref());
        let large_local = conflict.local_row.filter(|row| row.json.is_none());
        let large_local = large_local.map(|row| LoggedRow::new(described, &row.tuple()));
        let detail = detail(conflict.detail, [("local", &large_local), ("remote", &remote)]);
        let header =
            self.cursor.header().ok_or_else(|| ChangeError::row("no transaction is open"))?;
        let vector = serde_json::to_string(&header.vector).unwrap_or_else(|_| "{}".to_owned());
        let (lsn, time) = (header.commit_lsn.to_string(), sql_time(header.commit_time));
        let (origin, local_node) =
            (self.writer().to_string(), conflict.local.map(|local| local.origin.to_string()));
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
        let rows = [
            ("local_row", local_sql.as_deref().unwrap_or("$7::jsonb")),
            ("remote_row", remote_sql.as_deref().unwrap_or("$8::jsonb")),
        ];
        let sql = quote::fill(include_str!("sql/insert_conflict.sql"), &rows);
        Ok(StoredStatement::new(&self.session, sql, &parameters))
    }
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
