//! Resolves violations of an index whose values the agent cannot compute: a partial index, an expression index, or the
//! index of an exclusion constraint. The server finds the conflicting rows, and the later write wins, as for any
//! unique value.
//!
//! The conflict history does not track the past values of such an index, so a node can receive the earlier row after
//! the later row has been removed again. However, the node that wrote the earlier row always encounters both rows, and
//! deletes the earlier row on all nodes.

use bytes::Bytes;
use synapsedb_core::change::Value;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_replica::recent::keys::UniqueIndex;
use synapsedb_replica::recent::retries::UNANSWERED;

use super::conflict_log::Conflict;
use super::row::filled;
use super::toast::texts;
use super::{ChangeError, ChangeResult, column, statement};
use crate::column::PlanColumn;
use crate::plan::{Plan, parameter};
use crate::session::{Parameter, StatementResult};
use crate::worker::ApplyWorker;

impl Plan {
    /// The index of this name, if it rejects only equal values and the stream has all of them.
    pub(super) fn plain_index(&self, name: &str) -> Option<&UniqueIndex> {
        let is_told = |name: &String| {
            self.columns.iter().any(|column| column.local.name == *name && column.insertable())
        };
        let found = self.indexes.iter().find(|known| known.name == name && !known.is_exclusion);
        found.filter(|found| found.is_primary || found.columns.iter().all(is_told))
    }

    /// The columns that come with a value.
    fn sent_columns<'v>(
        &self,
        new: &[Value<'v>],
    ) -> impl Iterator<Item = (&PlanColumn, Value<'v>)> {
        let columns = self.columns.iter().zip(new.iter().copied());
        columns.filter(|(column, value)| column.insertable() && *value != Value::Unchanged)
    }
}

impl ApplyWorker<'_> {
    /// Removes the earlier rows that a write would have met which is not made here: at its origin it has met them.
    pub(super) async fn remove_index_conflicts(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
    ) -> ChangeResult<()> {
        if !self.plans[plan].holds_more {
            return Ok(());
        }
        for row in
            self.query_table_metadata(plan, include_str!("sql/constraint_indexes.sql")).await?.rows
        {
            let index = column(&row, 0)?;
            if self.plans[plan].plain_index(index).is_none() {
                match self.free_defined_place(plan, new, index, false).await {
                    // The origin may not have the row any more: a write that has lost would wait for ever.
                    Err(ChangeError::Row { sqlstate: Some(code), .. }) if code == UNANSWERED => {}
                    freed => _ = freed?,
                }
            }
        }
        Ok(())
    }

    /// Removes the earlier rows that are in the way of the new one by this index. Answers the latest writer if one of
    /// them is later: then the new row gives way. Rows that its writer had seen go only if it `is_written`.
    pub(super) async fn free_defined_place(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        index: &str,
        is_written: bool,
    ) -> ChangeResult<Option<RowVersion>> {
        let incoming = self.incoming()?;
        let left_out = self.left_out_of_index(plan, new, index).await?;
        let new = &filled(new, &texts(&left_out));
        let condition = self.in_the_way(plan, new, index).await?;
        let sql = statement::read(&self.plans[plan], &condition);
        let mut parameters: Vec<_> =
            self.plans[plan].sent_columns(new).map(|(_, value)| parameter(value)).collect();
        self.plans[plan].push_key(new, &mut parameters);
        let answer = self
            .query_table(plan, &sql, &parameters, statement::read_width(&self.plans[plan]))
            .await?;
        let mut winner = None;
        for row in answer.rows {
            let holder = self.local_row(plan, row).await?;
            let version = holder.version.filter(|_| holder.concurrent);
            if let Some(later) = version.filter(|version| *version > incoming) {
                winner = winner.max(Some(later));
                continue;
            }
            if version.is_none() && !is_written {
                continue;
            }
            if version.is_none() {
                self.ensure_may_remove_seen_row(index).await?;
            }
            let conflict = Conflict::new("unique", "apply_remote").remote(new).local(Some(&holder));
            let conflict = conflict.detail("by a partial index, an expression or an exclusion");
            let is_own =
                version.is_some_and(|version| version.origin == self.recent.node.identity.node);
            if is_own && self.row_by_row.local_writes.is_enabled() && !self.may_be_straggler() {
                let entry = self.entry(plan, &conflict)?;
                self.withdraw(plan, &holder, entry);
            }
            self.take_place(plan, &holder, incoming, conflict).await?;
        }
        Ok(winner)
    }

    /// The row that has the values which an update left out, if the index is computed of one of them.
    async fn left_out_of_index(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        index: &str,
    ) -> ChangeResult<Vec<Option<Bytes>>> {
        if !new.contains(&Value::Unchanged) {
            return Ok(Vec::new());
        }
        let read =
            self.query_index_metadata(plan, index, include_str!("sql/index_columns.sql")).await?;
        let read: Vec<_> =
            read.rows.iter().map(|row| column(row, 0)).collect::<ChangeResult<_>>()?;
        let mut columns = self.plans[plan].columns.iter().zip(new);
        if !columns.any(|(column, value)| {
            *value == Value::Unchanged && read.contains(&column.local.name.as_str())
        }) {
            return Ok(Vec::new());
        }
        match self.read_row(plan, new).await?.filter(|here| !here.concurrent) {
            Some(here) => Ok(here.values),
            None => self.fetch_toasted(plan, new).await,
        }
    }

    async fn query_index_metadata(
        &mut self,
        plan: usize,
        index: &str,
        sql: &str,
    ) -> ChangeResult<StatementResult> {
        let described = &self.plans[plan];
        let names = [described.schema.clone(), described.name.clone(), index.to_owned()];
        self.query(sql, &names.each_ref().map(|name| Parameter::Text(name.as_bytes()))).await
    }

    /// The condition that finds the rows in the way, other than the one of the key. Its parameters are the values of
    /// the new row, and then those of its key.
    async fn in_the_way(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        index: &str,
    ) -> ChangeResult<String> {
        let told = self
            .query_index_metadata(plan, index, include_str!("sql/index_definition.sql"))
            .await?;
        let values = self.plans[plan].sent_columns(new).count();
        let new = self.whole_row(plan, new).await?;
        let mut condition = Vec::new();
        for row in &told.rows {
            let (expression, operator) = (column(row, 0)?, column(row, 1)?);
            // The names in an expression mean the new row in here, and the table elsewhere.
            let of_new = |expression: &str| format!("(select ({expression}) from {new})");
            let (value, nulls_are_equal) = (of_new(expression), column(row, 3)?);
            condition.push(format!(
                "(({expression}) {operator} {value} \
                 or {nulls_are_equal} and ({expression}) is not distinct from null \
                 and {value} is not distinct from null)"
            ));
            if condition.len() == 1 {
                let predicate = column(row, 2)?;
                condition.push(format!("({predicate}) and {}", of_new(predicate)));
            }
        }
        if condition.is_empty() {
            return Err(ChangeError::row(format!(
                "index \"{index}\" rejected the row, but does not exist"
            )));
        }
        condition.push(format!("not ({})", self.plans[plan].found(values + 1)));
        Ok(condition.join(" and "))
    }

    /// The new row as a table with all columns that are here. The name of a missing one would mean the column of each
    /// row that is compared, and all would seem to be in the way.
    async fn whole_row(&mut self, plan: usize, new: &[Value<'_>]) -> ChangeResult<String> {
        let local =
            self.query_table_metadata(plan, include_str!("sql/column_defaults.sql")).await?;
        let told = || self.plans[plan].sent_columns(new).map(|(column, _)| column);
        let mut values: Vec<_> = (1..)
            .zip(told())
            .map(|(number, column)| {
                format!(
                    "${number}::{} as {}",
                    column.local.type_name,
                    quote::ident(&column.local.name)
                )
            })
            .collect();
        let mut generated = vec!["n.*".to_owned()];
        for row in &local.rows {
            let name = column(row, 0)?;
            if !told().any(|column| column.local.name == name) {
                let list = if column(row, 2)? == "t" { &mut generated } else { &mut values };
                list.push(format!("{} as {}", column(row, 1)?, quote::ident(name)));
            }
        }
        Ok(format!(
            "(select {} from (select {}) as n) as n",
            generated.join(", "),
            values.join(", ")
        ))
    }
}
