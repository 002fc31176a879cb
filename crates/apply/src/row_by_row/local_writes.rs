//! Local writes that must commit before a remote transaction is applied.
//!
//! An attempt to apply the transaction collects these writes and is rolled back. The writes then commit without a
//! replication origin and replicate like any other write, so the nodes converge whatever is written. Finally, the
//! remote transaction is applied.

use bytes::Bytes;
use synapsedb_core::change::Value;
use synapsedb_replica::server_errors::is_transient;

use super::ChangeResult;
use super::row::{LocalRow, filled};
use super::toast::texts;
use crate::connect;
use crate::plan::{Plan, RowChange, Shape};
use crate::session::{ApplySession, Parameter};
use crate::worker::{ApplyError, ApplyResult, ApplyWorker};

/// A statement that owns its parameters.
pub(super) struct StoredStatement {
    pub(super) sql: String,
    /// Each with whether it is in binary form.
    parameters: Vec<Option<(Bytes, bool)>>,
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
    fn on_table(
        session: &ApplySession,
        plan: &Plan,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Self {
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

/// The local writes that an attempt has collected.
#[derive(Default)]
pub(super) struct LocalWrites {
    /// Whether any are looked for. Once is enough: what is written here afterwards is later than the transaction.
    is_enabled: bool,
    /// A transaction each, which ends at the first statement that meets no row.
    transactions: Vec<Vec<StoredStatement>>,
}

impl LocalWrites {
    /// Starts to collect local writes for the next transaction.
    pub(super) fn enable(&mut self) {
        self.is_enabled = true;
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(super) fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }

    /// Discards the writes that an earlier attempt has collected.
    pub(super) fn clear(&mut self) {
        self.transactions = Vec::new();
    }

    fn push(&mut self, transaction: Vec<StoredStatement>) {
        self.transactions.push(transaction);
    }

    /// Removes and returns the collected transactions, and stops collecting.
    fn take(&mut self) -> Vec<Vec<StoredStatement>> {
        std::mem::take(self).transactions
    }
}

impl ApplyWorker<'_> {
    /// Whether the open transaction may be what a former primary has committed after its time.
    pub(super) fn may_be_straggler(&self) -> bool {
        self.row_by_row.local_writes.is_enabled()
            && !self.row_by_row.replay.is_active()
            && self.recent.node.expects_stragglers_of(self.source.origin)
    }

    /// Has a row written once more, which a straggler would replace or remove unseen. Whether it is one.
    pub(super) fn defend_row(&mut self, plan: usize, here: &LocalRow) -> bool {
        let described = &self.plans[plan];
        if !here.concurrent
            || !self.may_be_straggler()
            || !described.columns.iter().any(|column| column.updatable())
        {
            return false;
        }
        let mut key = Vec::new();
        described.push_key(&here.tuple(), &mut key);
        let update = StoredStatement::on_table(
            &self.session,
            described,
            &described.unchecked(&Shape::Update(Vec::new())),
            &key,
        );
        self.row_by_row.local_writes.push(vec![update]);
        true
    }

    /// Keeps a row as it is, there or deleted, against what a straggler writes over it unseen. Whether it is one.
    pub(super) async fn defend(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        here: Option<&LocalRow>,
        unseen_delete: bool,
    ) -> ChangeResult<bool> {
        match here {
            Some(here) => return Ok(self.defend_row(plan, here)),
            None if unseen_delete && self.may_be_straggler() => {}
            None => return Ok(false),
        }
        // Only a row that is there can be deleted once more.
        let left_out = match new.contains(&Value::Unchanged) {
            true => self.fetch_toasted(plan, new).await?,
            false => Vec::new(),
        };
        let (described, new) = (&self.plans[plan], filled(new, &texts(&left_out)));
        let insert = format!("{} on conflict do nothing", described.unchecked(&Shape::Insert));
        let mut key = Vec::new();
        described.push_key(&new, &mut key);
        let statements = vec![
            StoredStatement::on_table(
                &self.session,
                described,
                &insert,
                &described.parameters(&RowChange::Insert(&new), None),
            ),
            StoredStatement::on_table(
                &self.session,
                described,
                &described.unchecked(&Shape::Delete),
                &key,
            ),
        ];
        self.row_by_row.local_writes.push(statements);
        Ok(true)
    }

    /// Has a row deleted for all nodes, with this entry in the log, unless somebody changes it before.
    pub(super) fn withdraw(&mut self, plan: usize, here: &LocalRow, entry: StoredStatement) {
        let mut parameters = Vec::new();
        self.plans[plan].push_key(&here.tuple(), &mut parameters);
        parameters.push(Parameter::Text(here.xmin.as_bytes()));
        let delete = format!(
            "{} and t.xmin = ${}::xid",
            self.plans[plan].unchecked(&Shape::Delete),
            parameters.len()
        );
        let delete =
            StoredStatement::on_table(&self.session, &self.plans[plan], &delete, &parameters);
        self.row_by_row.local_writes.push(vec![delete, entry]);
    }

    /// Commits what was found. No transaction of the apply worker's is open.
    pub(super) async fn commit_local_writes(&mut self) -> ApplyResult<()> {
        let mut session = connect::open(self.recent, "synapsedb own writes").await?;
        for statements in self.row_by_row.local_writes.take() {
            session.query(concat!("begin;", include_str!("../sql/share_definitions.sql"))).await?;
            for statement in statements {
                statement.parameters.iter().flatten().for_each(|(value, _)| session.share(value));
                match session.run(&statement.sql, &statement.parameters()).await? {
                    Ok(answer) if answer.affected > 0 => continue,
                    Ok(_) => {}
                    Err(error) if is_transient(&error.sqlstate) => {
                        return Err(ApplyError::Failed(Box::new(self.failure_of(error))));
                    }
                    Err(error) => {
                        tracing::warn!(
                            "could not commit a local write to resolve a conflict; the later write wins: {error}"
                        )
                    }
                }
                break;
            }
            session.query("commit").await?;
        }
        self.await_local_decoding().await
    }
}
