//! A set of rows of one table, identified by key, which becomes the whole table when it grows too large.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hasher as _};

use synapsedb_core::change::{Change, OldTuple, Relation, Value};
use synapsedb_spool::LARGE_BYTES;

/// Above this size of its keys, a set stands for the whole table.
const BYTES_MAX: usize = 64 << 20;
/// The memory that a value needs in addition to its text.
const OVERHEAD_BYTES: usize = 48;

/// The text of a row's key columns; `None` is NULL.
pub type Key = Vec<Option<String>>;
/// A [`Key`] that refers to a change.
pub(crate) type KeyRef<'a> = Vec<Option<&'a str>>;

/// Some rows of a table, or all of them.
#[derive(Debug)]
pub struct RowSet {
    columns: Vec<String>,
    /// `None` for all rows.
    keys: Option<HashSet<Key>>,
    bytes: usize,
    /// Whether a key contains a digest in place of a large value.
    has_digests: bool,
}

impl RowSet {
    /// An empty set whose rows are identified by these columns.
    pub fn new(columns: Vec<String>) -> Self {
        Self {
            keys: (!columns.is_empty()).then(HashSet::new),
            columns,
            bytes: 0,
            has_digests: false,
        }
    }

    /// The columns that identify a row in the changes of `relation`.
    pub fn identity(relation: &Relation) -> Vec<String> {
        let has_key = relation.columns.iter().any(|column| column.in_key);
        let columns = relation.columns.iter().filter(|column| column.in_key || !has_key);
        columns.map(|column| column.name.clone()).collect()
    }

    /// The key columns.
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// The keys; `None` if the set stands for the whole table. For sets filled by [`RowSet::add_listable`].
    pub fn keys(&self) -> Option<&HashSet<Key>> {
        self.keys.as_ref()
    }

    /// Makes the set stand for the whole table.
    pub fn add_all(&mut self) {
        self.keys = None;
    }

    /// Adds the rows that a change removes and creates.
    pub(crate) fn add(&mut self, relation: &Relation, change: &Change<'_>) {
        let changed = self.keys.as_ref().and_then(|_| keys_of(&self.columns, relation, change));
        let (Some(keys), Some(changed)) = (&mut self.keys, changed) else { return self.add_all() };
        for key in changed {
            self.has_digests |= key.iter().flatten().any(|text| text.len() >= LARGE_BYTES);
            let key = stored(&key);
            let bytes =
                |value: &Option<String>| OVERHEAD_BYTES + value.as_ref().map_or(0, String::len);
            let bytes: usize = key.iter().map(bytes).sum();
            self.bytes += if keys.insert(key) { bytes } else { 0 };
        }
        if self.bytes > BYTES_MAX {
            self.add_all();
        }
    }

    /// Like [`RowSet::add`], but a key with a large value makes the set stand for the whole table.
    pub fn add_listable(&mut self, relation: &Relation, change: &Change<'_>) {
        self.add(relation, change);
        if self.has_digests {
            self.add_all();
        }
    }

    /// Whether a change may remove or create a row of the set.
    pub fn is_touched_by(&self, relation: &Relation, change: &Change<'_>) -> bool {
        let Some(keys) = &self.keys else { return true };
        keys_of(&self.columns, relation, change)
            .is_none_or(|changed| changed.iter().any(|key| keys.contains(&stored(key))))
    }
}

/// A key as a set stores it. A large value is replaced by a digest, which starts with a byte that no text contains.
fn stored(key: &KeyRef<'_>) -> Key {
    let stored = |text: &str| {
        if text.len() < LARGE_BYTES {
            return text.to_owned();
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(text.as_bytes());
        format!("\0{}:{:x}", text.len(), hasher.finish())
    };
    key.iter().map(|value| value.map(stored)).collect()
}

/// The key of the row before a change, then of the row after it. `None` if the change does not specify them: it is a
/// TRUNCATE, or the table's replica identity does not cover `columns`.
pub(crate) fn keys_of<'a>(
    columns: &[String],
    relation: &Relation,
    change: &Change<'a>,
) -> Option<Vec<KeyRef<'a>>> {
    let places = places(columns, relation)?;
    let is_identity = places.iter().all(|place| relation.columns[*place].in_key);
    if !is_identity && !matches!(change, Change::Insert { .. }) {
        return None;
    }
    let (old, new) = change.rows();
    let old = old.map(|(OldTuple::Key(values) | OldTuple::Full(values))| values);
    let key = |row: &Vec<Value<'a>>| -> Option<KeyRef<'a>> {
        let text = |place: &usize| {
            let value = match row.get(*place)? {
                Value::Unchanged => old?.get(*place)?,
                value => value,
            };
            match *value {
                Value::Null => Some(None),
                Value::Text(text) => std::str::from_utf8(text).ok().map(Some),
                Value::Unchanged | Value::Binary(_) => None,
            }
        };
        places.iter().map(text).collect()
    };
    let keys: Vec<_> = old.into_iter().chain(new).map(key).collect::<Option<_>>()?;
    (!keys.is_empty()).then_some(keys)
}

/// The positions of `columns` in the relation. The search continues after the last match, so that it takes linear
/// time for the thousand key columns of a wide table without a primary key.
fn places(columns: &[String], relation: &Relation) -> Option<Vec<usize>> {
    let (count, mut next) = (relation.columns.len(), 0);
    let place = |name: &String| {
        let place = (next..count).chain(0..next).find(|at| relation.columns[*at].name == *name)?;
        next = place + 1;
        Some(place)
    };
    columns.iter().map(place).collect()
}

#[cfg(test)]
mod tests {
    use synapsedb_core::change::{Column, ReplicaIdentity};

    use super::*;

    fn relation(keys: [bool; 2]) -> Relation {
        let column = |(name, in_key): (&str, bool)| Column {
            name: name.to_owned(),
            in_key,
            type_oid: 25,
            type_modifier: -1,
        };
        let columns = ["id", "body"].into_iter().zip(keys).map(column).collect();
        let (schema, name) = ("public".to_owned(), "t".to_owned());
        Relation { id: 1, schema, name, identity: ReplicaIdentity::Default, columns }
    }

    fn insert<'a>(id: &'a str, body: &'a str) -> Change<'a> {
        let new = vec![Value::Text(id.as_bytes()), Value::Text(body.as_bytes())];
        Change::Insert { relation: 1, new }
    }

    #[test]
    fn an_update_of_the_key_adds_both_rows() {
        let relation = relation([true, false]);
        let mut rows = RowSet::new(RowSet::identity(&relation));
        let old = Some(OldTuple::Key(vec![Value::Text(b"1"), Value::Null]));
        let new = vec![Value::Text(b"2"), Value::Unchanged];
        rows.add(&relation, &Change::Update { relation: 1, old, new });
        let touched = ["1", "2", "3"].map(|id| rows.is_touched_by(&relation, &insert(id, "x")));
        assert_eq!(touched, [true, true, false]);
    }

    #[test]
    fn an_unchanged_value_of_a_table_without_a_key_is_taken_from_the_old_row() {
        let relation = relation([true, true]);
        let mut rows = RowSet::new(RowSet::identity(&relation));
        let old = Some(OldTuple::Full(vec![Value::Text(b"1"), Value::Text(b"long")]));
        let new = vec![Value::Text(b"2"), Value::Unchanged];
        rows.add(&relation, &Change::Update { relation: 1, old, new });
        assert!(rows.is_touched_by(&relation, &insert("2", "long")));
        assert!(!rows.is_touched_by(&relation, &insert("2", "other")));
    }

    #[test]
    fn large_key_values_are_compared_without_being_stored() {
        let relation = relation([true, true]);
        let (large, other) = ("x".repeat(LARGE_BYTES), "y".repeat(LARGE_BYTES));
        let mut rows = RowSet::new(RowSet::identity(&relation));
        rows.add(&relation, &insert("1", &large));
        assert!(rows.bytes < 1_000, "{}", rows.bytes);
        assert!(rows.is_touched_by(&relation, &insert("1", &large)));
        assert!(!rows.is_touched_by(&relation, &insert("1", &other)));
        rows.add_listable(&relation, &insert("1", &large));
        assert!(rows.keys().is_none());
    }

    #[test]
    fn truncate_adds_the_whole_table() {
        let relation = relation([true, false]);
        let mut rows = RowSet::new(RowSet::identity(&relation));
        let truncate =
            Change::Truncate { relations: vec![1], cascade: false, restart_identity: false };
        rows.add(&relation, &truncate);
        assert!(rows.keys().is_none());
        assert!(rows.is_touched_by(&relation, &insert("9", "x")));
    }
}
