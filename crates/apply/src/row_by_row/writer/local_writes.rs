//! Local writes that must commit before a remote transaction is applied.
//!
//! An attempt to apply the transaction collects these writes and is rolled back. The writes then commit without a
//! replication origin and replicate like any other write, so the nodes converge whatever is written. Finally, the
//! remote transaction is applied.

use synapsedb_core::change::Value;

use crate::failure::{ApplyError, ApplyResult, Cause, ChangeResult, Failure};
use crate::pipeline::{Pipeline, connect};
use crate::plan::shape::{RowChange, Shape};
use crate::row_by_row::reader::LocalRow;
use crate::row_by_row::statement::StoredStatement;
use crate::row_by_row::target::Target;
use crate::row_by_row::toast::{fetch_toasted, filled, texts};
use crate::session::Parameter;

/// The local writes that an attempt has collected.
#[derive(Default)]
pub(crate) struct LocalWrites {
    /// Whether writes are collected. One pass suffices, because any further local write is later than the transaction.
    is_enabled: bool,
    /// Each transaction ends at its first statement that affects no row.
    transactions: Vec<Vec<StoredStatement>>,
}

impl LocalWrites {
    /// Starts to collect local writes for the next transaction.
    pub(crate) fn enable(&mut self) {
        self.is_enabled = true;
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }

    /// Discards the writes that an earlier attempt has collected.
    pub(crate) fn clear(&mut self) {
        self.transactions = Vec::new();
    }

    /// Whether a former primary may have committed the open transaction after the end of its term.
    pub(super) fn may_be_straggler(&self, target: &Target<'_>) -> bool {
        self.is_enabled()
            && !target.replay.is_active()
            && target.recent.node.expects_stragglers_of(target.source.origin)
    }

    /// Schedules a rewrite of a row that a straggler would replace or delete without having seen it. Returns whether a
    /// rewrite was scheduled.
    pub(super) fn defend_row(&mut self, target: &Target<'_>, here: &LocalRow) -> bool {
        let plan = target.plan;
        if !here.concurrent
            || !self.may_be_straggler(target)
            || !plan.columns.iter().any(|column| column.updatable())
        {
            return false;
        }
        let mut key = Vec::new();
        plan.push_key(&here.tuple(), &mut key);
        let update =
            StoredStatement::on_table(target, &plan.unchecked(&Shape::Update(Vec::new())), &key);
        self.transactions.push(vec![update]);
        true
    }

    /// Protects a row, or its deletion, against a concurrent write of a straggler. Returns whether it did.
    pub(super) async fn defend(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
        here: Option<&LocalRow>,
        unseen_delete: bool,
    ) -> ChangeResult<bool> {
        match here {
            Some(here) => return Ok(self.defend_row(target, here)),
            None if unseen_delete && self.may_be_straggler(target) => {}
            None => return Ok(false),
        }
        // The row must be inserted before it can be deleted again.
        let omitted = match new.contains(&Value::Unchanged) {
            true => fetch_toasted(target, new).await?,
            false => Vec::new(),
        };
        let (plan, new) = (target.plan, filled(new, &texts(&omitted)));
        let insert = format!("{} on conflict do nothing", plan.unchecked(&Shape::Insert));
        let mut key = Vec::new();
        plan.push_key(&new, &mut key);
        let statements = vec![
            StoredStatement::on_table(
                target,
                &insert,
                &plan.parameters(&RowChange::Insert(&new), None),
            ),
            StoredStatement::on_table(target, &plan.unchecked(&Shape::Delete), &key),
        ];
        self.transactions.push(statements);
        Ok(true)
    }

    /// Schedules the deletion of a row on all nodes, with this log entry, unless the row changes first.
    pub(super) fn withdraw(
        &mut self,
        target: &Target<'_>,
        here: &LocalRow,
        entry: StoredStatement,
    ) {
        let mut parameters = Vec::new();
        target.plan.push_key(&here.tuple(), &mut parameters);
        parameters.push(Parameter::Text(here.xmin.as_bytes()));
        let delete = format!(
            "{} and t.xmin = ${}::xid",
            target.plan.unchecked(&Shape::Delete),
            parameters.len()
        );
        let delete = StoredStatement::on_table(target, &delete, &parameters);
        self.transactions.push(vec![delete, entry]);
    }

    /// Commits the collected writes, and stops collecting. The apply worker must have no open transaction.
    pub(crate) async fn commit(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        let mut session = connect::open(pipeline.recent, "synapsedb own writes").await?;
        for statements in std::mem::take(self).transactions {
            session
                .query(concat!("begin;", include_str!("../../sql/share_definitions.sql")))
                .await?;
            for statement in statements {
                statement.parameters.iter().flatten().for_each(|(value, _)| session.share(value));
                match session.run(&statement.sql, &statement.parameters()).await? {
                    Ok(result) if result.affected > 0 => continue,
                    Ok(_) => {}
                    Err(error) => {
                        let failure =
                            Failure::new(pipeline.input.current(), Cause::Server(error.into()));
                        if failure.is_transient() && !pipeline.exceeds_retry_limit(&failure) {
                            return Err(ApplyError::Failed(Box::new(failure)));
                        }
                        tracing::warn!(
                            "could not commit a local write to resolve a conflict; the later write wins: {}",
                            failure.text()
                        );
                    }
                }
                break;
            }
            session.query("commit").await?;
        }
        Ok(pipeline.await_decoded().await?)
    }
}
