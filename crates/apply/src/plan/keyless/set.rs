//! The parameters of a statement that updates or deletes a set of rows in a table without a primary key.

use std::collections::HashMap;

use bytes::Bytes;
use synapsedb_cluster::postgres::as_owner::TextArray;
use synapsedb_core::change::{Change, OldTuple, Value};
use synapsedb_pg::pgoutput::{self, Message};

use crate::plan::{Plan, parameter};
use crate::session::Parameter;

/// Changes of one kind, each of which concerns a different row.
pub(crate) struct ChangeSet {
    pub(crate) is_update: bool,
    /// One array of the old rows, each as the text of an array. For updates, one array per column follows.
    arrays: Vec<String>,
    pub(crate) rows: usize,
    /// Whether an update may concern the result of another. The set is then equivalent to the original changes only if
    /// no row is missing.
    pub(super) is_chained: bool,
}

impl ChangeSet {
    /// Builds the set from change messages. Returns `None` if a value has no text form.
    pub(crate) fn new(plan: &Plan, messages: &[Bytes]) -> Option<Self> {
        let mut old_rows = TextArray::default();
        // For each row, the message with its final values.
        let mut last_changes: Vec<usize> = Vec::new();
        // A statement does not see its own effects, so an update of a row that an earlier update wrote is merged into
        // it. Equal rows are indistinguishable: 1 → 2 and 2 → 3 have the same result as 1 → 3.
        let mut written: HashMap<String, Vec<usize>> = HashMap::new();
        let mut is_chained = false;
        for (number, raw) in messages.iter().enumerate() {
            let change = decode(raw)?;
            let (old, new) = rows(&change)?;
            let old_key = key(plan, old.iter().copied())?;
            let earlier = written.get_mut(&old_key).and_then(Vec::pop);
            is_chained |= earlier.is_some();
            let row = earlier.filter(|_| !plan.has_hidden_values()).unwrap_or_else(|| {
                old_rows.push(Some(&old_key));
                last_changes.push(number);
                last_changes.len() - 1
            });
            last_changes[row] = number;
            if let Some(new) = new {
                written.entry(key(plan, completed(old, new))?).or_default().push(row);
            }
        }
        let is_update = !written.is_empty();
        drop(written);
        let mut arrays = vec![old_rows];
        if is_update {
            arrays.extend(final_values(plan, last_changes.iter().map(|last| &messages[*last]))?);
        }
        Some(Self {
            is_update,
            arrays: arrays.into_iter().map(TextArray::finish).collect(),
            rows: last_changes.len(),
            is_chained,
        })
    }

    /// The parameters of the statement that applies the set.
    pub(crate) fn parameters(&self) -> Vec<Parameter<'_>> {
        self.arrays.iter().map(|array| Parameter::Text(array.as_bytes())).collect()
    }
}

type Row<'r, 'v> = &'r [Value<'v>];

/// The complete old row of an update or a delete, and the new row of an update.
pub(crate) fn rows<'r, 'v>(change: &'r Change<'v>) -> Option<(Row<'r, 'v>, Option<Row<'r, 'v>>)> {
    match change {
        Change::Update { old: Some(OldTuple::Full(old)), new, .. } => Some((old, Some(new))),
        Change::Delete { old: OldTuple::Full(old), .. } => Some((old, None)),
        _ => None,
    }
}

fn decode(raw: &[u8]) -> Option<Change<'_>> {
    match pgoutput::decode(raw) {
        Ok(Message::Change(change)) => Some(change),
        _ => None,
    }
}

/// The new row, with the old values of the columns that the update did not send.
fn completed<'v>(old: Row<'_, 'v>, new: Row<'_, 'v>) -> impl Iterator<Item = Value<'v>> {
    old.iter().zip(new).map(|(old, new)| if *new == Value::Unchanged { *old } else { *new })
}

/// The values that identify a row, as the text of an array.
fn key<'v>(plan: &Plan, row: impl Iterator<Item = Value<'v>>) -> Option<String> {
    let mut key = TextArray::default();
    for (_, value) in plan.columns.iter().zip(row).filter(|(column, _)| column.key) {
        key.push(parameter(value).to_text().ok()?.as_deref());
    }
    Some(key.finish())
}

/// One array per updatable column, with the new values of these updates.
fn final_values<'m>(
    plan: &Plan,
    updates: impl Iterator<Item = &'m Bytes>,
) -> Option<Vec<TextArray>> {
    let columns = plan.columns.iter().filter(|column| column.updatable());
    let mut arrays: Vec<_> = columns.map(|_| TextArray::default()).collect();
    for raw in updates {
        let change = decode(raw)?;
        let (old, new) = rows(&change)?;
        let values = plan.columns.iter().zip(completed(old, new?));
        for (array, (_, value)) in arrays.iter_mut().zip(values.filter(|(it, _)| it.updatable())) {
            array.push(parameter(value).to_text().ok()?.as_deref());
        }
    }
    Some(arrays)
}
