//! Writes down what was settled: one row of `synapsedb.conflict` in the transaction that settles it.

use synapsedb_core::change::Value;
use synapsedb_core::version::RowVersion;

use super::own::OwnStatement;
use super::row::LocalRow;
use super::{Settled, Trouble, statement};
use crate::replication::apply::lane::Lane;
use crate::replication::apply::session::Parameter;
use crate::replication::this_node::clock::sql_time;

/// What is to be written down.
pub(super) struct Conflict {
    kind: &'static str,
    resolution: &'static str,
    /// The incoming row, as JSON, and its key.
    remote: Option<Vec<Option<Vec<u8>>>>,
    local_json: Option<String>,
    local: Option<RowVersion>,
    detail: Option<&'static str>,
    policy: Option<String>,
    /// What names the row and the writes that its policy has settled together.
    settled: Option<String>,
}

impl Conflict {
    /// A conflict of this kind with this outcome.
    pub(super) fn new(kind: &'static str, resolution: &'static str) -> Self {
        Self {
            kind,
            resolution,
            remote: None,
            local_json: None,
            local: None,
            detail: None,
            policy: None,
            settled: None,
        }
    }

    /// The incoming row; of an update, without what it did not send.
    pub(super) fn remote(mut self, row: &[Value<'_>]) -> Self {
        let value = |value: &Value<'_>| match value {
            Value::Text(text) => Some(text.to_vec()),
            Value::Null | Value::Unchanged | Value::Binary(_) => None,
        };
        self.remote = Some(row.iter().map(value).collect());
        self
    }

    /// The row that was here.
    pub(super) fn local(mut self, row: Option<&LocalRow>) -> Self {
        if let Some(row) = row {
            self.local_json = Some(row.json.clone());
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

impl Lane<'_> {
    pub(super) async fn log(&mut self, plan: usize, conflict: Conflict) -> Settled<()> {
        let table = format!("{}.{}", self.plans[plan].schema, self.plans[plan].name);
        if table == "synapsedb.global_object" {
            // It holds the passwords' verifiers, and who may read the log may not read those.
            return Ok(());
        }
        let entry = self.entry(plan, &conflict)?;
        self.session.expect_owner_code();
        self.ask(&entry.sql, &entry.parameters()).await?;
        self.way.met_conflict();
        self.recent.node.metrics.conflict(conflict.kind, &table);
        Ok(())
    }

    /// The statement that writes it down.
    pub(super) fn entry(&self, plan: usize, conflict: &Conflict) -> Settled<OwnStatement> {
        let described = &self.plans[plan];
        let (schema, table) = (described.schema.clone(), described.name.clone());
        let owned = conflict.remote.as_deref().unwrap_or_default();
        let remote: Vec<Value<'_>> =
            owned.iter().map(|value| value.as_deref().map_or(Value::Null, Value::Text)).collect();
        let row = (!remote.is_empty()).then(|| statement::json(described, &remote, false));
        let key = (!remote.is_empty()).then(|| statement::json(described, &remote, true));
        let header = self.header.as_ref().ok_or_else(|| Trouble::row("no transaction is open"))?;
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
            conflict.local_json.as_deref(),
            row.as_deref(),
            local_node.as_deref(),
            local_lsn.as_deref(),
            local_time.as_deref(),
            Some(origin.as_str()),
            Some(lsn.as_str()),
            Some(time.as_str()),
            Some(vector.as_str()),
            conflict.detail,
            conflict.settled.as_deref(),
        ];
        Ok(OwnStatement::new(
            include_str!("../../sql/put_conflict.sql"),
            &texts.map(Parameter::optional),
        ))
    }
}
