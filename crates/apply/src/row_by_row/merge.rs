//! Builds the row that results from merging several writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use synapsedb_core::change::Value;
use synapsedb_core::history::Digest;
use synapsedb_core::policy::{Outcome, Policy, TablePolicy};
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_spool::LARGE_BYTES;

use super::known_writes::KnownWrites;
use super::local_writes::StoredStatement;
use super::logged_row::LoggedRow;
use super::row::LocalRow;
use super::row_images::{ColumnValue, RowImages, share_row, tuple};
use super::{ChangeError, ChangeResult};
use crate::column::PlanColumn;
use crate::plan::Plan;
use crate::session::Parameter;
use crate::worker::ApplyWorker;

/// A row in the order of the plan; nothing where there is none.
pub(super) type Row = Option<Vec<ColumnValue>>;

/// An argument or the result of a merge function.
enum MergeValue {
    Null,
    /// A row from a spool.
    Columns(Vec<ColumnValue>),
    /// A row that the function returned.
    Json(Bytes),
}

impl MergeValue {
    /// An expression for the JSON text, whose parameters are appended to `parameters`.
    fn sql<'a>(&'a self, plan: &'a Plan, parameters: &mut Vec<Parameter<'a>>) -> String {
        match self {
            Self::Null => "null".to_owned(),
            Self::Columns(row) => {
                let row = LoggedRow::with_limit(plan, &tuple(row), usize::MAX);
                row.texts_sql(&quote::literal(&row.json), parameters)
            }
            Self::Json(json) => {
                parameters.push(Parameter::Text(json));
                format!("${}", parameters.len())
            }
        }
    }
}

impl ApplyWorker<'_> {
    /// The row that an outcome describes. Its large values are shared with the session, and with `key` and `here` where
    /// they are equal.
    pub(super) async fn resolved_row(
        &mut self,
        plan: usize,
        (row, key): (Digest, &[Value<'_>]),
        (table, outcome): (&TablePolicy, &Outcome),
        known: &KnownWrites,
        here: Option<&LocalRow>,
    ) -> ChangeResult<Row> {
        for value in [key.to_vec(), here.map(LocalRow::tuple).unwrap_or_default()].concat() {
            if let Value::Text(bytes) | Value::Binary(bytes) = value
                && bytes.len() >= LARGE_BYTES
            {
                self.row_by_row.row_images.add_loaded(self.session.retain(bytes));
            }
        }
        let made = self.row_of_outcome(plan, (row, key), table, outcome, known).await;
        self.row_by_row.row_images.clear_loaded();
        let made = made?;
        share_row(&mut self.session, made.as_deref().unwrap_or_default());
        Ok(made)
    }

    /// The images of a row before and after a write that is in the conflict history.
    pub(super) fn row_images(
        &mut self,
        plan: usize,
        row: Digest,
        version: RowVersion,
    ) -> ChangeResult<RowImages> {
        self.row_by_row.row_images.get(self.recent, &self.plans, plan, row, version)
    }

    async fn row_of_outcome(
        &mut self,
        plan: usize,
        (row, key): (Digest, &[Value<'_>]),
        table: &TablePolicy,
        outcome: &Outcome,
        known: &KnownWrites,
    ) -> ChangeResult<Row> {
        if outcome.decider().is_some_and(|decider| known.is_truncated(decider)) {
            return Ok(None);
        }
        match outcome {
            Outcome::As(version) => Ok(self.row_images(plan, row, *version)?.new),
            Outcome::Merged { latest, columns } => self.merged(plan, row, *latest, columns),
            Outcome::Added { latest, updates } => {
                self.added(plan, row, table, (*latest, updates)).await
            }
            Outcome::Folded(heads) => {
                let mut rows = Vec::with_capacity(heads.len());
                for head in heads {
                    let left = self.row_images(plan, row, *head)?.new;
                    rows.push(left.filter(|_| !known.is_truncated(*head)));
                }
                self.folded(plan, table, key, rows).await
            }
        }
    }

    /// The row as the latest write left it, but some columns as others did.
    fn merged(
        &mut self,
        plan: usize,
        row: Digest,
        latest: RowVersion,
        columns: &BTreeMap<u16, RowVersion>,
    ) -> ChangeResult<Row> {
        let Some(mut merged) = self.row_images(plan, row, latest)?.new else { return Ok(None) };
        for (number, version) in columns {
            let from = self.row_images(plan, row, *version)?.new;
            let place = self.plans[plan].keys.as_ref().and_then(|keys| keys.place(*number));
            if let (Some(place), Some(from)) = (place, from) {
                merged[place].clone_from(&from[place]);
            }
        }
        Ok(Some(merged))
    }

    /// The row as the latest write left it, with new − old of each update in its delta columns: always in the same
    /// order, since floating-point numbers differ otherwise.
    async fn added(
        &mut self,
        plan: usize,
        row: Digest,
        table: &TablePolicy,
        (latest, updates): (RowVersion, &[RowVersion]),
    ) -> ChangeResult<Row> {
        let Some(sum) = self.row_images(plan, row, latest)?.new else { return Ok(None) };
        let mut contents = Vec::with_capacity(updates.len());
        for update in updates {
            contents.push(self.row_images(plan, row, *update)?);
        }
        self.add_differences(plan, table, sum, &contents).await
    }

    /// Adds new − old of each of `contents` to the delta columns of `sum`.
    pub(super) async fn add_differences(
        &mut self,
        plan: usize,
        table: &TablePolicy,
        mut sum: Vec<ColumnValue>,
        contents: &[RowImages],
    ) -> ChangeResult<Row> {
        let mut places = Vec::new();
        let mut sums = Vec::new();
        let mut texts: Vec<Bytes> = Vec::new();
        for (place, column) in self.plans[plan].columns.iter().enumerate() {
            let counts = table.delta.contains(&column.local.name) && !column.gone;
            let ColumnValue::Text(value) = &sum[place] else { continue };
            let mut changes = Vec::new();
            for content in contents.iter().filter(|_| counts) {
                let (Some(old), Some(new)) = (&content.old, &content.new) else { continue };
                if let (ColumnValue::Text(old), ColumnValue::Text(new)) = (&old[place], &new[place])
                    && old != new
                {
                    changes.extend([new.clone(), old.clone()]);
                }
            }
            if changes.is_empty() {
                continue;
            }
            let kind = &column.local.type_name;
            let (first, terms) = (texts.len() + 1, (texts.len() + 2..).step_by(2));
            let terms = terms.take(changes.len() / 2);
            let terms = terms.map(|at| format!(" + (${at}::{kind} - ${}::{kind})", at + 1));
            sums.push(format!("(${first}::{kind}{})::{kind}::text", terms.collect::<String>()));
            places.push(place);
            texts.push(value.clone());
            texts.extend(changes);
        }
        if sums.is_empty() {
            return Ok(Some(sum));
        }
        let parameters: Vec<_> = texts.iter().map(|text| Parameter::Text(text)).collect();
        let answer = self
            .query_table(plan, &format!("select {}", sums.join(", ")), &parameters, sums.len())
            .await?;
        let added = answer.rows.into_iter().next().unwrap_or_default();
        for (place, text) in places.into_iter().zip(added) {
            sum[place] = text.map_or(ColumnValue::Null, ColumnValue::Text);
        }
        Ok(Some(sum))
    }

    /// The user's function over rows. Whatever it says, the row keeps its key.
    pub(super) async fn folded(
        &mut self,
        plan: usize,
        table: &TablePolicy,
        key: &[Value<'_>],
        rows: Vec<Row>,
    ) -> ChangeResult<Row> {
        let Policy::Function(function) = &table.policy else { return Ok(None) };
        let (schema, name) = (self.plans[plan].schema.clone(), self.plans[plan].name.clone());
        rows.iter().flatten().for_each(|row| share_row(&mut self.session, row));
        let mut rows = rows.into_iter();
        let mut folded = rows.next().flatten().map_or(MergeValue::Null, MergeValue::Columns);
        for row in rows {
            let row = row.map_or(MergeValue::Null, MergeValue::Columns);
            let mut parameters =
                vec![Parameter::Text(schema.as_bytes()), Parameter::Text(name.as_bytes())];
            let first = folded.sql(&self.plans[plan], &mut parameters);
            let second = row.sql(&self.plans[plan], &mut parameters);
            let parts = [("function", function.as_str()), ("first", &first), ("second", &second)];
            let sql = quote::fill(include_str!("sql/call_merge.sql"), &parts);
            let merge = StoredStatement::new(&self.session, sql, &parameters);
            let answer = self.query_as_owner(plan, &merge.sql, &merge.parameters(), 1).await?;
            let merged = answer.rows.first().and_then(|row| row.first().cloned().flatten());
            merged.iter().for_each(|json| self.session.share(json));
            folded = merged.map_or(MergeValue::Null, MergeValue::Json);
        }
        if matches!(folded, MergeValue::Null) {
            return Ok(None);
        }
        let mut made = self.columns_of(plan, &folded).await?;
        for (place, column) in self.plans[plan].columns.iter().enumerate() {
            if let (true, Value::Text(text)) = (column.key, key[place]) {
                made[place] = ColumnValue::Text(Bytes::copy_from_slice(text));
            }
        }
        Ok(Some(made))
    }

    /// The columns of a JSON object, in the order of the plan.
    async fn columns_of(
        &mut self,
        plan: usize,
        merged: &MergeValue,
    ) -> ChangeResult<Vec<ColumnValue>> {
        let (described, mut parameters) = (&self.plans[plan], Vec::new());
        let json = merged.sql(described, &mut parameters);
        let columns = described.columns.iter().map(PlanColumn::text_sql);
        let columns = columns.collect::<Vec<_>>().join(", ");
        let sql = format!(
            "select {columns} from pg_catalog.jsonb_populate_record(null::{}, {json}::jsonb) t",
            described.table()
        );
        let (select, width) =
            (StoredStatement::new(&self.session, sql, &parameters), described.width());
        let answer = self.query_table(plan, &select.sql, &select.parameters(), width).await?;
        let row = answer.rows.into_iter().next();
        let row = row.ok_or_else(|| ChangeError::row("the merge function returned no row"))?;
        Ok(row
            .into_iter()
            .map(|value| value.map_or(ColumnValue::Null, ColumnValue::Text))
            .collect())
    }
}
