//! Selects the changes of a partially stored table that this node writes.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;
use synapsedb_core::change::{Change, OldTuple, Relation, Value};
use synapsedb_core::shard::key::KeyType;
use synapsedb_core::shard::{Shard, ShardSet};
use synapsedb_pg::quote;

/// Writes the result of [`Replacements::take`].
pub const REPLACE: &str = "select synapsedb.replace_rows($1::text::jsonb)";
/// The size at which collected rows are written.
pub const BATCH_BYTES: usize = 256 << 10;

/// The values of a row as text.
pub type Row = Vec<Option<String>>;

/// The result of `synapsedb.row_filter()`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct LocalShards {
    key: String,
    r#type: KeyType,
    stored: i64,
    incoming: i64,
    leaving: i64,
    is_archived: bool,
}

/// How this node handles a change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// The change is applied as usual.
    Apply,
    /// The change is ignored, because this node does not store the shard.
    Skip,
    /// Only the WAL archive needs the change.
    Archive,
    /// The shard is moving, so the old row may be missing. The new row is kept unless the shard is leaving.
    Replace {
        /// Whether the new row is kept.
        keeps: bool,
    },
}

/// The filter for one relation as one origin describes it.
pub struct RowFilter {
    shards: LocalShards,
    /// The position of the key.
    key: usize,
    table: String,
    columns: Vec<String>,
}

impl RowFilter {
    /// `None` for a table that all nodes store.
    pub fn of(shards: Option<&LocalShards>, relation: &Relation) -> Result<Option<Arc<Self>>> {
        shards.map(|shards| Self::new(shards.clone(), relation)).transpose()
    }

    /// Creates the filter. Fails if the relation lacks the shard key.
    pub fn new(shards: LocalShards, relation: &Relation) -> Result<Arc<Self>> {
        let table = quote::qualified(&relation.schema, &relation.name);
        let columns: Vec<_> = relation.columns.iter().map(|column| column.name.clone()).collect();
        let key = columns.iter().position(|name| *name == shards.key);
        let key = key.with_context(|| format!("a change of table {table} lacks the shard key"))?;
        Ok(Arc::new(Self { shards, key, table, columns }))
    }

    /// Decides on a change by the shard of its row.
    pub fn disposition(&self, change: &Change<'_>) -> Disposition {
        let ((Some(OldTuple::Full(row)), _) | (None, Some(row))) = change.rows() else {
            return Disposition::Apply;
        };
        let shard = match row.get(self.key) {
            Some(Value::Text(text)) => self.shards.r#type.shard_of_text(text),
            Some(Value::Null) => Shard::new(0),
            _ => None,
        };
        let is_in =
            |bits: i64| shard.is_none_or(|shard| ShardSet(bits.cast_unsigned()).contains(shard));
        if is_in(self.shards.stored) {
            Disposition::Apply
        } else if is_in(self.shards.incoming) {
            Disposition::Replace { keeps: true }
        } else if is_in(self.shards.leaving) && !matches!(change, Change::Insert { .. }) {
            Disposition::Replace { keeps: false }
        } else if self.shards.is_archived {
            Disposition::Archive
        } else {
            Disposition::Skip
        }
    }
}

/// The complete old and new rows of a change.
pub fn images(change: &Change<'_>) -> Result<(Option<Row>, Option<Row>)> {
    let (old, new) = change.rows();
    let old = old.map(|(OldTuple::Full(row) | OldTuple::Key(row))| row);
    let text = |(place, value): (usize, &Value<'_>)| match old
        .and_then(|old| old.get(place))
        .filter(|_| *value == Value::Unchanged)
        .unwrap_or(value)
    {
        Value::Null => Ok(None),
        Value::Text(text) => Ok(Some(std::str::from_utf8(text)?.to_owned())),
        Value::Unchanged | Value::Binary(_) => {
            bail!("a change of a partially stored table lacks a value")
        }
    };
    let [old, new] = [old, new]
        .map(|row| row.map(|row| row.iter().enumerate().map(text).collect::<Result<Row>>()));
    Ok((old.transpose()?, new.transpose()?))
}

/// Rows that are set regardless of what the table contains.
#[derive(Default)]
pub struct Replacements {
    batches: Vec<Batch>,
    bytes: usize,
}

struct Batch {
    filter: Arc<RowFilter>,
    /// Each row, and whether it exists.
    rows: Vec<(bool, Row)>,
    archived: Vec<(bool, Row)>,
}

impl Replacements {
    /// Adds a change of a shard that this node does not store completely.
    pub fn push_change(&mut self, filter: &Arc<RowFilter>, change: &Change<'_>) -> Result<()> {
        let ((old, new), disposition) = (images(change)?, filter.disposition(change));
        for (exists, row) in [(false, old.filter(|old| Some(old) != new.as_ref())), (true, new)] {
            row.into_iter().for_each(|row| self.push(filter, disposition, exists, row));
        }
        Ok(())
    }

    /// Adds a row that is to be written if it `exists`, and otherwise deleted.
    pub fn push(
        &mut self,
        filter: &Arc<RowFilter>,
        disposition: Disposition,
        exists: bool,
        row: Row,
    ) {
        self.bytes +=
            row.iter().map(|value| 4 + value.as_ref().map_or(0, String::len)).sum::<usize>();
        let last = self.batches.iter().rposition(|batch| batch.filter.table == filter.table);
        let place = last
            .filter(|last| Arc::ptr_eq(&self.batches[*last].filter, filter))
            .unwrap_or(self.batches.len());
        if place == self.batches.len() {
            self.batches.push(Batch {
                filter: filter.clone(),
                rows: Vec::new(),
                archived: Vec::new(),
            });
        }
        let batch = &mut self.batches[place];
        match disposition {
            Disposition::Apply => return batch.rows.push((exists, row)),
            Disposition::Replace { keeps } => batch.rows.push((exists && keeps, row.clone())),
            Disposition::Skip | Disposition::Archive => {}
        }
        batch.archived.push((exists, row));
    }

    /// Whether the collected rows should be written now.
    pub fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// The parameter of [`REPLACE`]; `None` if there are no rows.
    pub fn take(&mut self) -> Option<String> {
        self.batches.first()?;
        let batch = |Batch { filter, rows, archived }| {
            let RowFilter { table, columns, .. } = &*filter;
            serde_json::json!({ "table": table, "columns": columns, "rows": rows, "archived": archived })
        };
        Some(
            serde_json::Value::from_iter(std::mem::take(self).batches.into_iter().map(batch))
                .to_string(),
        )
    }
}
