//! Resolves violations of an index whose values the agent cannot compute: a partial index, an expression index, or the
//! index of an exclusion constraint. The server finds the conflicting rows, and the later write wins, as for any
//! unique value.
//!
//! The conflict history does not track the past values of such an index, so a node can receive the earlier row after
//! the later row has been removed again. However, the node that wrote the earlier row always encounters both rows, and
//! deletes the earlier row on all nodes.

use anyhow::Result;
use bytes::Bytes;
use synapsedb_core::change::Value;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_replica::recent::keys::UniqueIndex;
use synapsedb_replica::recent::retries::UNANSWERED;

use super::RowWriter;
use super::unique::ensure_may_remove_seen_row;
use crate::failure::{ChangeError, ChangeResult};
use crate::plan::column::PlanColumn;
use crate::plan::{Plan, parameter};
use crate::row_by_row::conflict_log::{Conflict, log_entry};
use crate::row_by_row::statement;
use crate::row_by_row::target::Target;
use crate::row_by_row::toast::{fetch_toasted, filled, texts};
use crate::session::text;

impl Plan {
    /// The index of this name, if it rejects only equal values and the stream has all of them.
    pub(super) fn plain_index(&self, name: &str) -> Option<&UniqueIndex> {
        let is_sent = |name: &String| {
            self.columns.iter().any(|column| column.local.name == *name && column.insertable())
        };
        let found = self.indexes.iter().find(|known| known.name == name && !known.is_exclusion);
        found.filter(|found| found.is_primary || found.columns.iter().all(is_sent))
    }

    /// The columns for which the stream has a value.
    fn sent_columns<'v>(
        &self,
        new: &[Value<'v>],
    ) -> impl Iterator<Item = (&PlanColumn, Value<'v>)> {
        let columns = self.columns.iter().zip(new.iter().copied());
        columns.filter(|(column, value)| column.insertable() && *value != Value::Unchanged)
    }
}

impl RowWriter {
    /// Removes the earlier rows that conflict with a losing write, because that write displaces them on its origin.
    pub(super) async fn remove_index_conflicts(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
    ) -> ChangeResult<()> {
        if !target.plan.has_other_constraints {
            return Ok(());
        }
        for row in
            target.query_table_metadata(include_str!("sql/constraint_indexes.sql")).await?.rows
        {
            let index = text(&row, 0)?;
            if target.plan.plain_index(index).is_none() {
                match self.resolve_index_violation(target, new, index, false).await {
                    // The origin may no longer have the row, so the losing write would wait forever.
                    Err(ChangeError::Row { sqlstate: Some(code), .. }) if code == UNANSWERED => {}
                    freed => _ = freed?,
                }
            }
        }
        Ok(())
    }

    /// Removes the earlier rows that conflict with the new row in this index. If later rows conflict, returns the
    /// latest writer, which wins. Rows that the writer had seen are removed only if the new row `is_written`.
    pub(super) async fn resolve_index_violation(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
        index: &str,
        is_written: bool,
    ) -> ChangeResult<Option<RowVersion>> {
        let incoming = target.incoming();
        let omitted = self.omitted_index_values(target, new, index).await?;
        let new = &filled(new, &texts(&omitted));
        let condition = conflict_condition(target, new, index).await?;
        let sql = statement::read(target.plan, &condition);
        let mut parameters: Vec<_> =
            target.plan.sent_columns(new).map(|(_, value)| parameter(value)).collect();
        target.plan.push_key(new, &mut parameters);
        let result =
            target.query_table(&sql, &parameters, statement::read_width(target.plan)).await?;
        let mut winner = None;
        for row in result.rows {
            let holder = self.reader.local_row(target, row).await?;
            let version = holder.version.filter(|_| holder.concurrent);
            if let Some(later) = version.filter(|version| *version > incoming) {
                winner = winner.max(Some(later));
                continue;
            }
            if version.is_none() && !is_written {
                continue;
            }
            if version.is_none() {
                ensure_may_remove_seen_row(target, index).await?;
            }
            let conflict = Conflict::displacing(&holder, new);
            let conflict = conflict.detail("by a partial index, an expression or an exclusion");
            let is_own =
                version.is_some_and(|version| version.origin == target.recent.node.identity.node);
            if is_own
                && self.local_writes.is_enabled()
                && !self.local_writes.may_be_straggler(target)
            {
                let entry = log_entry(target, &conflict);
                self.local_writes.withdraw(target, &holder, entry);
            }
            self.displace(target, &holder, incoming, conflict).await?;
        }
        Ok(winner)
    }

    /// A row with the values that an update has omitted, if the index depends on any of them.
    async fn omitted_index_values(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
        index: &str,
    ) -> ChangeResult<Vec<Option<Bytes>>> {
        if !new.contains(&Value::Unchanged) {
            return Ok(Vec::new());
        }
        let read =
            target.query_index_metadata(index, include_str!("sql/index_columns.sql")).await?;
        let read: Vec<_> = read.rows.iter().map(|row| text(row, 0)).collect::<Result<_>>()?;
        let mut columns = target.plan.columns.iter().zip(new);
        if !columns.any(|(column, value)| {
            *value == Value::Unchanged && read.contains(&column.local.name.as_str())
        }) {
            return Ok(Vec::new());
        }
        match self.reader.read_row(target, new).await?.filter(|here| !here.concurrent) {
            Some(here) => Ok(here.values),
            None => fetch_toasted(target, new).await,
        }
    }
}

/// The condition that finds the conflicting rows with other keys. Its parameters are the values of the new row,
/// followed by those of its key.
async fn conflict_condition(
    target: &mut Target<'_>,
    new: &[Value<'_>],
    index: &str,
) -> ChangeResult<String> {
    let columns =
        target.query_index_metadata(index, include_str!("sql/index_definition.sql")).await?;
    let values = target.plan.sent_columns(new).count();
    let new = whole_row(target, new).await?;
    let mut condition = Vec::new();
    for row in &columns.rows {
        let (expression, operator) = (text(row, 0)?, text(row, 1)?);
        // Column names refer to the new row inside this subquery, and to the table outside it.
        let of_new = |expression: &str| format!("(select ({expression}) from {new})");
        let (value, nulls_are_equal) = (of_new(expression), text(row, 3)?);
        condition.push(format!(
            "(({expression}) {operator} {value} \
             or {nulls_are_equal} and ({expression}) is not distinct from null \
             and {value} is not distinct from null)"
        ));
        if condition.len() == 1 {
            let predicate = text(row, 2)?;
            condition.push(format!("({predicate}) and {}", of_new(predicate)));
        }
    }
    if condition.is_empty() {
        return Err(ChangeError::row(format!(
            "index \"{index}\" rejected the row, but does not exist"
        )));
    }
    condition.push(format!("not ({})", target.plan.found(values + 1)));
    Ok(condition.join(" and "))
}

/// The new row as a subquery with all local columns. The name of a missing column would refer to the compared row, so
/// that every row would appear to conflict.
async fn whole_row(target: &mut Target<'_>, new: &[Value<'_>]) -> ChangeResult<String> {
    let local = target.query_table_metadata(include_str!("sql/column_defaults.sql")).await?;
    let columns = || target.plan.sent_columns(new).map(|(column, _)| column);
    let mut values: Vec<_> = (1..)
        .zip(columns())
        .map(|(number, column)| {
            format!("${number}::{} as {}", column.local.type_name, quote::ident(&column.local.name))
        })
        .collect();
    let mut generated = vec!["n.*".to_owned()];
    for row in &local.rows {
        let name = text(row, 0)?;
        if !columns().any(|column| column.local.name == name) {
            let list = if text(row, 2)? == "t" { &mut generated } else { &mut values };
            list.push(format!("{} as {}", text(row, 1)?, quote::ident(name)));
        }
    }
    Ok(format!("(select {} from (select {}) as n) as n", generated.join(", "), values.join(", ")))
}
