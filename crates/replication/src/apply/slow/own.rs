//! Writes of this node's own that must come before a transaction of another.
//!
//! The transaction is tried, which finds them, and rolled back. They commit without an origin and reach all nodes as
//! any write does, so the nodes agree whatever is written here. Then the transaction is applied.

use bytes::Bytes;
use synapsedb_core::change::Value;

use super::Settled;
use super::left_out::texts;
use super::row::{LocalRow, filled};
use crate::apply::lane::{Lane, Step, Stop, is_passing};
use crate::apply::plan::{Plan, RowChange, Shape};
use crate::apply::session::Parameter;
use crate::apply::start;

/// A statement with its parameters.
pub(super) struct OwnStatement {
    pub(super) sql: String,
    /// Each with whether it is in binary form.
    parameters: Vec<Option<(Bytes, bool)>>,
}

impl OwnStatement {
    pub(super) fn parameters(&self) -> Vec<Parameter<'_>> {
        let all = self.parameters.iter().map(|parameter| match parameter {
            None => Parameter::Null,
            Some((bytes, false)) => Parameter::Text(bytes),
            Some((bytes, true)) => Parameter::Binary(bytes),
        });
        all.collect()
    }
}

/// What an attempt has found.
#[derive(Default)]
pub(super) struct OwnWrites {
    /// Whether any are looked for. Once is enough: what is written here afterwards is later than the transaction.
    pub(super) are_sought: bool,
    /// A transaction each, which ends at the first statement that meets no row.
    pub(super) found: Vec<Vec<OwnStatement>>,
}

impl Lane<'_> {
    pub(super) fn own_statement(&self, sql: String, parameters: &[Parameter<'_>]) -> OwnStatement {
        let owned = |parameter: &Parameter<'_>| match parameter {
            Parameter::Null => None,
            Parameter::Text(bytes) => Some((self.session.retain(bytes), false)),
            Parameter::Binary(bytes) => Some((self.session.retain(bytes), true)),
        };
        OwnStatement { sql, parameters: parameters.iter().map(owned).collect() }
    }

    /// A statement that writes to a plan's table.
    fn on_table(&self, plan: &Plan, sql: &str, parameters: &[Parameter<'_>]) -> OwnStatement {
        if !plan.has_user_code() {
            return self.own_statement(sql.to_owned(), parameters);
        }
        match plan.for_owner(sql, parameters) {
            Ok((statement, large)) => self.own_statement(statement.count(), &large),
            // The server would refuse such a value too.
            Err(_) => self.own_statement("select synapsedb.unmet()".to_owned(), &[]),
        }
    }

    /// Whether the open transaction may be what a former primary has committed after its time.
    pub(super) fn may_be_straggler(&self) -> bool {
        self.slow.own.are_sought
            && self.slow.late.is_none()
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
        let update =
            self.on_table(described, &described.unchecked(&Shape::Update(Vec::new())), &key);
        self.slow.own.found.push(vec![update]);
        true
    }

    /// Keeps a row as it is, there or deleted, against what a straggler writes over it unseen. Whether it is one.
    pub(super) async fn defend(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        here: Option<&LocalRow>,
        unseen_delete: bool,
    ) -> Settled<bool> {
        match here {
            Some(here) => return Ok(self.defend_row(plan, here)),
            None if unseen_delete && self.may_be_straggler() => {}
            None => return Ok(false),
        }
        // Only a row that is there can be deleted once more.
        let left_out = match new.contains(&Value::Unchanged) {
            true => self.fetch_left_out(plan, new).await?,
            false => Vec::new(),
        };
        let (described, new) = (&self.plans[plan], filled(new, &texts(&left_out)));
        let insert = format!("{} on conflict do nothing", described.unchecked(&Shape::Insert));
        let mut key = Vec::new();
        described.push_key(&new, &mut key);
        let statements = vec![
            self.on_table(
                described,
                &insert,
                &described.parameters(&RowChange::Insert(&new), None),
            ),
            self.on_table(described, &described.unchecked(&Shape::Delete), &key),
        ];
        self.slow.own.found.push(statements);
        Ok(true)
    }

    /// Has a row deleted for all nodes, with this entry in the log, unless somebody changes it before.
    pub(super) fn withdraw(&mut self, plan: usize, here: &LocalRow, entry: OwnStatement) {
        let mut parameters = Vec::new();
        self.plans[plan].push_key(&here.tuple(), &mut parameters);
        parameters.push(Parameter::Text(here.xmin.as_bytes()));
        let delete = format!(
            "{} and t.xmin = ${}::xid",
            self.plans[plan].unchecked(&Shape::Delete),
            parameters.len()
        );
        let delete = self.on_table(&self.plans[plan], &delete, &parameters);
        self.slow.own.found.push(vec![delete, entry]);
    }

    /// Commits what was found. No transaction of the lane's is open.
    pub(super) async fn write_own(&mut self) -> Step<()> {
        let mut session = start::open(self.recent, "synapsedb own writes").await?;
        for statements in std::mem::take(&mut self.slow.own).found {
            session.query(concat!("begin;", include_str!("../sql/share_definitions.sql"))).await?;
            for statement in statements {
                statement.parameters.iter().flatten().for_each(|(value, _)| session.share(value));
                match session.run(&statement.sql, &statement.parameters()).await? {
                    Ok(answer) if answer.affected > 0 => continue,
                    Ok(_) => {}
                    Err(error) if is_passing(&error.sqlstate) => {
                        return Err(Stop::Failed(Box::new(self.failure_of(error))));
                    }
                    Err(error) => {
                        tracing::warn!("a conflict is left to the later write alone: {error}")
                    }
                }
                break;
            }
            session.query("commit").await?;
        }
        self.await_told().await
    }
}
