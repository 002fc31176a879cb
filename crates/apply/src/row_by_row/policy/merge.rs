//! Builds the row that results from merging several writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use synapsedb_core::change::Value;
use synapsedb_core::history::Digest;
use synapsedb_core::policy::{Outcome, Policy, TablePolicy};
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_spool::LARGE_BYTES;

use super::PolicyResolver;
use super::known_writes::KnownWrites;
use super::row_images::{ColumnValue, RowImages, share_row, tuple};
use crate::failure::{ChangeError, ChangeResult};
use crate::plan::Plan;
use crate::plan::column::PlanColumn;
use crate::row_by_row::logged_row::LoggedRow;
use crate::row_by_row::reader::LocalRow;
use crate::row_by_row::statement::StoredStatement;
use crate::row_by_row::target::Target;
use crate::session::Parameter;

/// A row in the plan's column order; `None` if the row does not exist.
pub(crate) type Row = Option<Vec<ColumnValue>>;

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

impl PolicyResolver {
    /// The row that an outcome describes. Its large values are shared with the session, and with `key` and `here` where
    /// they are equal.
    pub(super) async fn resolved_row(
        &mut self,
        target: &mut Target<'_>,
        (row, key): (Digest, &[Value<'_>]),
        (table, outcome): (&TablePolicy, &Outcome),
        known: &KnownWrites,
        here: Option<&LocalRow>,
    ) -> ChangeResult<Row> {
        for value in [key.to_vec(), here.map(LocalRow::tuple).unwrap_or_default()].concat() {
            if let Value::Text(bytes) | Value::Binary(bytes) = value
                && bytes.len() >= LARGE_BYTES
            {
                self.images.add_loaded(target.session.retain(bytes));
            }
        }
        let merged = self.row_of_outcome(target, (row, key), table, outcome, known).await;
        self.images.clear_loaded();
        let merged = merged?;
        share_row(target.session, merged.as_deref().unwrap_or_default());
        Ok(merged)
    }

    async fn row_of_outcome(
        &mut self,
        target: &mut Target<'_>,
        (row, key): (Digest, &[Value<'_>]),
        table: &TablePolicy,
        outcome: &Outcome,
        known: &KnownWrites,
    ) -> ChangeResult<Row> {
        if outcome.decider().is_some_and(|decider| known.is_truncated(decider)) {
            return Ok(None);
        }
        match outcome {
            Outcome::As(version) => Ok(self.images.get(target, row, *version)?.new),
            Outcome::Merged { latest, columns } => {
                self.merge_columns(target, row, *latest, columns)
            }
            Outcome::Added { latest, updates } => {
                self.add_deltas(target, row, table, (*latest, updates)).await
            }
            Outcome::Folded(heads) => {
                let mut rows = Vec::with_capacity(heads.len());
                for head in heads {
                    let left = self.images.get(target, row, *head)?.new;
                    rows.push(left.filter(|_| !known.is_truncated(*head)));
                }
                fold_rows(target, table, key, rows).await
            }
        }
    }

    /// The row of the latest write, with some columns taken from other writes.
    fn merge_columns(
        &mut self,
        target: &Target<'_>,
        row: Digest,
        latest: RowVersion,
        columns: &BTreeMap<u16, RowVersion>,
    ) -> ChangeResult<Row> {
        let Some(mut merged) = self.images.get(target, row, latest)?.new else { return Ok(None) };
        for (number, version) in columns {
            let from = self.images.get(target, row, *version)?.new;
            let place = target.plan.keys.as_ref().and_then(|keys| keys.place(*number));
            if let (Some(place), Some(from)) = (place, from) {
                merged[place].clone_from(&from[place]);
            }
        }
        Ok(Some(merged))
    }

    /// The row of the latest write, plus new − old of each update in the delta columns. The order is fixed, because
    /// floating-point addition is not associative.
    async fn add_deltas(
        &mut self,
        target: &mut Target<'_>,
        row: Digest,
        table: &TablePolicy,
        (latest, updates): (RowVersion, &[RowVersion]),
    ) -> ChangeResult<Row> {
        let Some(sum) = self.images.get(target, row, latest)?.new else { return Ok(None) };
        let mut contents = Vec::with_capacity(updates.len());
        for update in updates {
            contents.push(self.images.get(target, row, *update)?);
        }
        add_differences(target, table, sum, &contents).await
    }
}

/// Adds new − old of each of `contents` to the delta columns of `sum`.
pub(super) async fn add_differences(
    target: &mut Target<'_>,
    table: &TablePolicy,
    mut sum: Vec<ColumnValue>,
    contents: &[RowImages],
) -> ChangeResult<Row> {
    let mut places = Vec::new();
    let mut sums = Vec::new();
    let mut texts: Vec<Bytes> = Vec::new();
    for (place, column) in target.plan.columns.iter().enumerate() {
        let counts = table.delta.contains(&column.local.name) && !column.dropped;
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
    let result =
        target.query_table(&format!("select {}", sums.join(", ")), &parameters, sums.len()).await?;
    let added = result.rows.into_iter().next().unwrap_or_default();
    for (place, text) in places.into_iter().zip(added) {
        sum[place] = text.map_or(ColumnValue::Null, ColumnValue::Text);
    }
    Ok(Some(sum))
}

/// Folds rows with the user's merge function, which cannot change the key.
pub(super) async fn fold_rows(
    target: &mut Target<'_>,
    table: &TablePolicy,
    key: &[Value<'_>],
    rows: Vec<Row>,
) -> ChangeResult<Row> {
    let Policy::Function(function) = &table.policy else { return Ok(None) };
    let Plan { schema, name, .. } = target.plan;
    rows.iter().flatten().for_each(|row| share_row(target.session, row));
    let mut rows = rows.into_iter();
    let mut folded = rows.next().flatten().map_or(MergeValue::Null, MergeValue::Columns);
    for row in rows {
        let row = row.map_or(MergeValue::Null, MergeValue::Columns);
        let mut parameters =
            vec![Parameter::Text(schema.as_bytes()), Parameter::Text(name.as_bytes())];
        let first = folded.sql(target.plan, &mut parameters);
        let second = row.sql(target.plan, &mut parameters);
        let parts = [("function", function.as_str()), ("first", &first), ("second", &second)];
        let sql = quote::fill(include_str!("sql/call_merge.sql"), &parts);
        let merge = StoredStatement::new(target.session, sql, &parameters);
        let result = target.query_as_owner(&merge.sql, &merge.parameters(), 1).await?;
        let merged = result.rows.first().and_then(|row| row.first().cloned().flatten());
        merged.iter().for_each(|json| target.session.share(json));
        folded = merged.map_or(MergeValue::Null, MergeValue::Json);
    }
    if matches!(folded, MergeValue::Null) {
        return Ok(None);
    }
    let mut merged = columns_of(target, &folded).await?;
    for (place, column) in target.plan.columns.iter().enumerate() {
        if let (true, Value::Text(text)) = (column.key, key[place]) {
            merged[place] = ColumnValue::Text(Bytes::copy_from_slice(text));
        }
    }
    Ok(Some(merged))
}

/// The columns of a JSON object, in the order of the plan.
async fn columns_of(
    target: &mut Target<'_>,
    merged: &MergeValue,
) -> ChangeResult<Vec<ColumnValue>> {
    let (plan, mut parameters) = (target.plan, Vec::new());
    let json = merged.sql(plan, &mut parameters);
    let columns = plan.columns.iter().map(PlanColumn::text_sql);
    let columns = columns.collect::<Vec<_>>().join(", ");
    let sql = format!(
        "select {columns} from pg_catalog.jsonb_populate_record(null::{}, {json}::jsonb) t",
        plan.table()
    );
    let (select, width) = (StoredStatement::new(target.session, sql, &parameters), plan.width());
    let result = target.query_table(&select.sql, &select.parameters(), width).await?;
    let row = result.rows.into_iter().next();
    let row = row.ok_or_else(|| ChangeError::row("the merge function returned no row"))?;
    Ok(row.into_iter().map(|value| value.map_or(ColumnValue::Null, ColumnValue::Text)).collect())
}
