//! Collects changes into batches, each of which is written by one statement.
//!
//! A change may join an earlier batch, and so overtake other changes, only if no row, unique index or trigger depends
//! on their order.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use synapsedb_core::change::{Change, Value};
use synapsedb_replica::recent::old_values;
use synapsedb_replica::writer_settings::WriterSettings;

use super::target::Target;

/// The largest number of rows in a statement.
pub(super) const ROWS_MAX: usize = 1000;
/// The row limit for updates and deletes that need a scan of the table per statement.
const SCANNED_ROWS_MAX: usize = 20_000;
/// The largest number of new values in a statement without a scan. A vote reports progress only between statements.
const VALUES_MAX: usize = 32_000;
/// The size of the messages at which all batches are written.
const BYTES_MAX: usize = 2 << 20;
/// Replaces [`BYTES_MAX`] while a batch needs a scan.
const SCANNED_BYTES_MAX: usize = 16 << 20;
const BATCHES_MAX: usize = 256;

/// The kind of statement that writes a change.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Shape {
    Insert,
    /// An update, with the places that may have new values.
    Update(Vec<usize>),
    /// A delete, with the places whose old values the statement returns.
    Delete(Vec<usize>),
}

/// The values of a changed row. An insert has no old values, and a delete no new ones.
#[derive(Clone, Copy)]
pub(super) struct RowChange<'a> {
    /// Includes at least the key.
    pub(super) old: Option<&'a [Value<'a>]>,
    pub(super) new: Option<&'a [Value<'a>]>,
}

/// Changes of one table with the same shape and settings, in their original order.
pub(super) struct Batch {
    /// The number of the table within the transaction.
    pub(super) table: usize,
    pub(super) shape: Shape,
    pub(super) settings: Option<WriterSettings>,
    pub(super) messages: Vec<Bytes>,
}

/// The batches that have not been written yet, in the order in which they must be written.
#[derive(Default)]
pub(super) struct PendingBatches {
    batches: Vec<Batch>,
    /// By table and hash of a key, the last batch that removes that key.
    removed: HashMap<(usize, u64), usize>,
    /// By table and hash of a key, the last batch that writes that key.
    written: HashMap<(usize, u64), usize>,
    /// The last batch that fires triggers, which no change may overtake.
    barrier: usize,
    bytes: usize,
    /// Whether a batch needs a scan of its table. Other batches that are full then wait for it.
    has_scan: bool,
}

impl<'a> RowChange<'a> {
    pub(super) fn of(change: &'a Change<'a>) -> Self {
        let (old, new) = change.rows();
        let (old, new) = (old.map(old_values), new.map(Vec::as_slice));
        let is_update = matches!(change, Change::Update { .. });
        Self { old: old.or(new.filter(|_| is_update)), new }
    }

    fn shape(&self, target: &Target) -> Shape {
        let (Some(old), Some(new)) = (self.old, self.new) else {
            return if self.new.is_some() { Shape::Insert } else { Shape::Delete(Vec::new()) };
        };
        // Assigning a key column, even its own value, can take a stronger row lock.
        let is_same_key = |place: &usize| {
            target.key.iter().flatten().any(|key| key == place) && old[*place] == new[*place]
        };
        let sent = target.columns().filter(|(place, column)| {
            !column.is_generated && new[*place] != Value::Unchanged && !is_same_key(place)
        });
        Shape::Update(sent.map(|(place, _)| place).collect())
    }
}

impl PendingBatches {
    /// Adds a change, which was decoded from `raw`. Returns whether the batches must be written now.
    pub(super) fn push(
        &mut self,
        (table, target): (usize, &Target),
        row: RowChange<'_>,
        raw: &Bytes,
        settings: Option<&WriterSettings>,
    ) -> bool {
        let settings = settings.filter(|_| target.definition.uses_writer_settings).cloned();
        let shape = row.shape(target);
        let old = row.old.map(|old| key_hash(target, old, old));
        let new = row.new.map(|new| key_hash(target, new, row.old.unwrap_or(new)));
        let mut first = self.barrier.max(self.first_allowed((table, target), old, new));
        if target.definition.fires {
            first = first.max(self.batches.len().saturating_sub(1));
        } else if !may_overtake(target, &shape) {
            first = first.max(self.batches.iter().rposition(|it| it.table == table).unwrap_or(0));
        }
        let is_scanned =
            target.key.is_none() && target.search_index.is_empty() && shape != Shape::Insert;
        let width = row.new.map_or(0, <[_]>::len);
        let rows_max =
            if is_scanned { SCANNED_ROWS_MAX } else { ROWS_MAX.min(VALUES_MAX / width.max(1)) };
        let fits = |at: &usize| {
            let batch = &self.batches[*at];
            batch.table == table
                && batch.shape == shape
                && batch.settings == settings
                && batch.messages.len() < rows_max
        };
        let position = (first..self.batches.len()).find(fits).unwrap_or(self.batches.len());
        if position == self.batches.len() {
            self.batches.push(Batch { table, shape, settings, messages: Vec::new() });
        }
        if target.definition.fires {
            self.barrier = position;
        }
        for (batches, key) in [(&mut self.removed, old), (&mut self.written, new)] {
            if let Some(key) = key {
                let last = batches.entry((table, key)).or_default();
                *last = position.max(*last);
            }
        }
        self.batches[position].messages.push(raw.clone());
        self.bytes += raw.len();
        self.has_scan |= is_scanned;
        let is_full = self.batches[position].messages.len() >= rows_max;
        (is_full && is_scanned == self.has_scan)
            || self.bytes >= if self.has_scan { SCANNED_BYTES_MAX } else { BYTES_MAX }
            || self.batches.len() >= BATCHES_MAX
    }

    /// The first batch that may remove the key `old` and write the key `new`.
    fn first_allowed(
        &self,
        (table, target): (usize, &Target),
        old: Option<u64>,
        new: Option<u64>,
    ) -> usize {
        let removed = |key: Option<u64>| self.removed.get(&(table, key?)).copied();
        let written = |key: Option<u64>| self.written.get(&(table, key?)).copied();
        let first = if target.key.is_some() {
            // A statement does not see the rows that it writes, but may reuse a key that it has released.
            let after_old = removed(old).max(written(old)).map(|last| last + 1);
            after_old.max(removed(new)).max(written(new))
        } else {
            // Equal rows can be removed in any order. A statement leaves changes of its own rows to the next one.
            written(old).max(removed(new))
        };
        first.unwrap_or(0)
    }

    /// Removes and returns all batches.
    pub(super) fn take(&mut self) -> Vec<Batch> {
        std::mem::take(self).batches
    }
}

/// Whether a change may precede earlier changes of other rows of its table.
fn may_overtake(target: &Target, shape: &Shape) -> bool {
    let indexes = target.definition.immediate_indexes;
    match &target.key {
        Some(key) => {
            key.iter().all(|place| target.column(*place).has_unique_text)
                && (indexes <= 1 || matches!(shape, Shape::Delete(_)))
        }
        None => indexes == 0 || matches!(shape, Shape::Delete(_)),
    }
}

/// The hash of a row's key, or of all its values if there is no key. A collision merely keeps the rows in order.
fn key_hash(target: &Target, row: &[Value<'_>], old: &[Value<'_>]) -> u64 {
    let mut hasher = DefaultHasher::new();
    let mut add = |place: usize| {
        let value = if row[place] == Value::Unchanged { old[place] } else { row[place] };
        if let Value::Text(text) = value {
            text.hash(&mut hasher);
        }
    };
    match &target.key {
        Some(key) => key.iter().copied().for_each(&mut add),
        None => (0..row.len()).for_each(&mut add),
    }
    hasher.finish()
}
