//! Detects foreign key violations caused by concurrent writes: one node writes a child row while another node deletes
//! its parent.
//!
//! Each write was valid on its own node, and foreign keys are not checked during apply. All nodes keep the child,
//! because deleting it would lose an acknowledged row, but the violation must be reported. When a transaction is
//! recorded in the conflict history, both sides of every foreign key are recorded too: that children were written, and
//! which parents were removed. The transaction that is recorded second, in either order, finds the other as a
//! concurrent write. A separate task then checks whether a child has actually lost its parent.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use synapsedb_core::change::{Change, OldTuple, Relation, Value};
use synapsedb_core::history::{Digest, History, Writer};
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_pg::client::Client;

use super::keys::KeyHasher;
use super::old_values;
use crate::queries;

/// Schema and name.
pub(crate) type QualifiedName = (String, String);

/// A foreign key as it was declared.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct ForeignKey {
    /// The name of the constraint.
    pub name: String,
    /// The referencing table.
    pub child: QualifiedName,
    /// The referenced table.
    pub parent: QualifiedName,
    /// The referencing and referenced columns.
    pub columns: Vec<ColumnPair>,
    /// The child's primary key, if it has one.
    pub child_key: Vec<String>,
}

/// A referencing column and the column that it references.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct ColumnPair {
    /// The name of the referencing column.
    pub child: String,
    /// The name of the referenced column.
    pub parent: String,
    /// The condition that the child `c` refers to the parent `p`.
    pub has_parent: String,
    /// The condition that the child `c` refers to the text `k.vN`, where N is the pair's position from 1.
    pub has_value: String,
    /// Whether equal values of both columns have the same text.
    has_unique_text: bool,
}

/// A foreign key and a table's role in it: child, parent or both.
#[derive(Clone, Debug)]
pub struct ForeignKeyRole {
    key: Arc<ForeignKey>,
    is_child: bool,
    is_parent: bool,
}

impl ForeignKeyRole {
    /// From a row of `table_foreign_keys.sql`.
    ///
    /// # Errors
    /// The row is not the JSON that the query returns.
    pub fn new(json: &str, is_child: bool, is_parent: bool) -> Result<Self> {
        let key = serde_json::from_str(json).context("could not parse a foreign key definition")?;
        Ok(Self { key: Arc::new(key), is_child, is_parent })
    }
}

/// Loads the foreign keys from and to a table.
///
/// # Errors
/// The server cannot be queried.
pub async fn load(client: &Client, schema: &str, table: &str) -> Result<Vec<ForeignKeyRole>> {
    let sql = queries::TABLE_FOREIGN_KEYS;
    let rows = client.query_again(sql, &[&schema, &table]).await?;
    rows.iter().map(|row| ForeignKeyRole::new(row.get(0), row.get(1), row.get(2))).collect()
}

/// Child rows that may have lost their parent.
#[derive(Debug)]
pub struct OrphanCandidates {
    pub(crate) key: Arc<ForeignKey>,
    /// The values by which the children refer to the parent; `None` for all children.
    pub(crate) values: Option<Vec<String>>,
    /// The transaction that deleted the parent, if known.
    pub(crate) gone: Option<RowVersion>,
    /// The transactions that must be visible before the check runs.
    pub(crate) awaits: VersionVector,
}

/// One side of a foreign key, with its column positions in the tuples of one origin.
#[derive(Clone, Debug)]
struct KeySide {
    key: Arc<ForeignKey>,
    /// The digest of the values that link child and parent.
    values: KeyHasher,
    places: Vec<usize>,
    /// Identifies writes of child rows.
    children: Digest,
    /// Identifies removals of parent rows.
    gone: Digest,
    /// Identifies removals of parent rows whose values are unknown.
    unnamed: Digest,
}

impl KeySide {
    /// `None` when the origin does not have all the columns.
    fn new(
        relation: &Relation,
        key: &Arc<ForeignKey>,
        column: fn(&ColumnPair) -> &str,
    ) -> Option<Self> {
        let place = |pair: &ColumnPair| {
            let at = relation.columns.iter().position(|known| known.name == column(pair))?;
            Some((at, relation.columns[at].type_oid))
        };
        let places = key.columns.iter().map(place).collect::<Option<Vec<_>>>()?;
        let (schema, table) = (key.child.0.as_str(), key.child.1.as_str());
        let named = |what, places| {
            KeyHasher::new(&format!("foreign key: {what}"), [schema, table, &key.name], places)
        };
        let whole = |what| named(what, Vec::new()).digest(&[]);
        Some(Self {
            key: key.clone(),
            children: whole("children")?,
            gone: whole("gone")?,
            unnamed: whole("unnamed")?,
            places: places.iter().map(|(at, _)| *at).collect(),
            values: named("parent", places),
        })
    }

    fn texts(&self, row: &[Value<'_>]) -> Option<Vec<String>> {
        let text = |at: &usize| match row.get(*at)? {
            Value::Text(text) => String::from_utf8(text.to_vec()).ok(),
            Value::Null | Value::Unchanged | Value::Binary(_) => None,
        };
        self.places.iter().map(text).collect()
    }

    fn orphans(
        &self,
        values: Option<Vec<String>>,
        gone: Option<RowVersion>,
        mut awaits: VersionVector,
        writer: &Writer<'_>,
    ) -> OrphanCandidates {
        awaits.advance(writer.version.origin, writer.version.lsn);
        OrphanCandidates { key: self.key.clone(), values, gone, awaits }
    }

    /// Records a write of a child row.
    fn refer(
        &self,
        history: &mut History,
        new: &[Value<'_>],
        writer: &Writer<'_>,
    ) -> Option<OrphanCandidates> {
        history.touch(self.children, writer.version);
        let untold = history.untold(self.gone, writer);
        if untold.is_empty() {
            return None;
        }
        // NULL references no row.
        let parent = self.values.digest(new)?;
        let unnamed = !history.untold(self.unnamed, writer).is_empty();
        let has_unique_text = self.key.columns.iter().all(|pair| pair.has_unique_text);
        if has_unique_text && !unnamed && !history.is_deleted_unseen(parent, writer) {
            return None;
        }
        let gone = history.tombstone(parent).filter(|gone| !writer.has_seen(gone));
        Some(self.orphans(Some(self.texts(new)?), gone, untold, writer))
    }

    /// Records that a parent row is deleted, or that its referenced values change.
    fn leave(
        &self,
        history: &mut History,
        old: &[Value<'_>],
        new: Option<&[Value<'_>]>,
        writer: &Writer<'_>,
    ) -> Option<OrphanCandidates> {
        let parent = self.values.digest(old);
        if let Some(new) = new {
            let same = |at: &usize| {
                new.get(*at) == Some(&Value::Unchanged) || new.get(*at) == old.get(*at)
            };
            // An update does not include the old values of columns outside the primary key.
            if parent.is_none() || self.places.iter().all(same) {
                return None;
            }
        }
        history.touch(self.gone, writer.version);
        match parent {
            Some(parent) => drop(history.deleted(parent, writer.version)),
            None => history.touch(self.unnamed, writer.version),
        }
        self.bereave(history, parent.and_then(|_| self.texts(old)), writer)
    }

    fn bereave(
        &self,
        history: &History,
        values: Option<Vec<String>>,
        writer: &Writer<'_>,
    ) -> Option<OrphanCandidates> {
        let untold = history.untold(self.children, writer);
        let concurrent = !untold.is_empty();
        concurrent.then(|| self.orphans(values, Some(writer.version), untold, writer))
    }
}

/// The foreign keys of a relation as one origin describes it.
#[derive(Clone, Debug, Default)]
pub struct ForeignKeys {
    as_child: Vec<KeySide>,
    as_parent: Vec<KeySide>,
}

impl ForeignKeys {
    /// Matches the columns by name, and omits the foreign keys whose columns the origin lacks.
    pub fn new(relation: &Relation, concerns: &[ForeignKeyRole]) -> Self {
        let sides = |wanted: fn(&ForeignKeyRole) -> bool, column: fn(&ColumnPair) -> &str| {
            let wanted = concerns.iter().filter(|concern| wanted(concern));
            wanted.filter_map(|concern| KeySide::new(relation, &concern.key, column)).collect()
        };
        Self {
            as_child: sides(|concern| concern.is_child, |pair| &pair.child),
            as_parent: sides(|concern| concern.is_parent, |pair| &pair.parent),
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.as_child.is_empty() && self.as_parent.is_empty()
    }

    /// Whether the relation refers to others.
    pub fn has_parents(&self) -> bool {
        !self.as_child.is_empty()
    }

    /// Whether [`ForeignKeys::note`] needs a parent's change of this kind. The change is not decoded for this.
    pub fn may_leave(&self, raw: &[u8]) -> bool {
        !self.as_parent.is_empty()
            && match raw.first() {
                Some(b'D') => true,
                Some(b'U') => matches!(raw.get(5), Some(b'K' | b'O')),
                _ => false,
            }
    }

    /// Records that a transaction writes child rows. Returns whether parents were removed concurrently, in which case
    /// each child must be recorded.
    pub fn begin(&self, history: &mut History, writer: &Writer<'_>) -> bool {
        let mut closely = false;
        for side in &self.as_child {
            history.touch(side.children, writer.version);
            closely |= !history.untold(side.gone, writer).is_empty();
        }
        closely
    }

    /// Records a change's effect on both sides, and the children that may have lost their parent.
    pub fn note(
        &self,
        history: &mut History,
        change: &Change<'_>,
        writer: &Writer<'_>,
        orphans: &mut Vec<OrphanCandidates>,
    ) {
        let (old, new): (Option<&OldTuple<'_>>, Option<&[Value<'_>]>) = match change {
            Change::Insert { new, .. } => (None, Some(new)),
            Change::Update { old, new, .. } => (old.as_ref(), Some(new)),
            Change::Delete { old, .. } => (Some(old), None),
            Change::Truncate { .. } => return self.emptied(history, writer, orphans),
        };
        if let Some(old) = old.map(old_values) {
            let gone = self.as_parent.iter();
            orphans.extend(gone.filter_map(|side| side.leave(history, old, new, writer)));
        }
        if let Some(new) = new {
            let children = self.as_child.iter();
            orphans.extend(children.filter_map(|side| side.refer(history, new, writer)));
        }
    }

    /// Records the removal of a row that lost a unique value to another writer.
    pub fn lost(
        &self,
        history: &mut History,
        row: &[Value<'_>],
        winner: &Writer<'_>,
        orphans: &mut Vec<OrphanCandidates>,
    ) {
        let sides = self.as_parent.iter();
        orphans.extend(sides.filter_map(|side| side.leave(history, row, None, winner)));
    }

    /// Records the removal of all rows of the relation.
    fn emptied(
        &self,
        history: &mut History,
        writer: &Writer<'_>,
        orphans: &mut Vec<OrphanCandidates>,
    ) {
        for side in &self.as_parent {
            history.touch(side.gone, writer.version);
            history.touch(side.unnamed, writer.version);
            orphans.extend(side.bereave(history, None, writer));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::change::{Column, ReplicaIdentity};
    use synapsedb_core::ids::NodeId;
    use synapsedb_core::lsn::Lsn;
    use synapsedb_core::time::Timestamp;

    use super::*;

    const JSON: &str = r#"{"name": "fk", "child": ["public", "child"], "parent": ["public", "parent"],
        "columns": [{"child": "parent", "parent": "id", "has_parent": "", "has_value": "", "has_unique_text": true}],
        "child_key": ["id"]}"#;

    fn foreign_keys(columns: &[&str], is_child: bool) -> ForeignKeys {
        let column = |name: &&str| Column {
            name: (*name).to_owned(),
            in_key: *name == "id",
            type_oid: 23,
            type_modifier: -1,
        };
        let relation = Relation {
            id: 1,
            schema: "public".into(),
            name: "any".into(),
            identity: ReplicaIdentity::Default,
            columns: columns.iter().map(column).collect(),
        };
        ForeignKeys::new(&relation, &[ForeignKeyRole::new(JSON, is_child, !is_child).unwrap()])
    }

    fn version(origin: u16, lsn: u64) -> RowVersion {
        let origin = NodeId::new(origin).unwrap();
        RowVersion { commit_time: Timestamp(0), origin, lsn: Lsn(lsn) }
    }

    /// The pending checks after node 2 writes a child of parent 5 and node 1 deletes the parent, in either order.
    fn orphans(child_first: bool, seen: u64, value: Value<'_>) -> Vec<OrphanCandidates> {
        let (child, parent) = (foreign_keys(&["id", "parent"], true), foreign_keys(&["id"], false));
        let mut history = History::new(10);
        let (nothing, told) = (VersionVector::new(), [(NodeId::new(1).unwrap(), Lsn(seen))]);
        let told: VersionVector = told.into_iter().collect();
        let child_writer = Writer { version: version(2, 20), vector: &told };
        let parent_writer = Writer { version: version(1, 10), vector: &nothing };
        let insert = Change::Insert { relation: 1, new: vec![Value::Text(b"1"), value] };
        let delete = Change::Delete { relation: 2, old: OldTuple::Key(vec![Value::Text(b"5")]) };
        let mut found = Vec::new();
        if child_first {
            child.note(&mut history, &insert, &child_writer, &mut found);
        }
        parent.note(&mut history, &delete, &parent_writer, &mut found);
        if !child_first {
            assert_eq!(child.begin(&mut history, &child_writer), seen < 10);
            child.note(&mut history, &insert, &child_writer, &mut found);
        }
        found
    }

    #[test]
    fn concurrent_writes_are_detected_in_either_order() {
        for child_first in [true, false] {
            let found = orphans(child_first, 0, Value::Text(b"5"));
            assert_eq!(found.len(), 1, "{child_first}");
            assert_eq!(found[0].values, Some(vec!["5".to_owned()]));
            assert_eq!(found[0].gone, Some(version(1, 10)));
            let awaits: Vec<_> = found[0].awaits.iter().map(|(_, lsn)| lsn.0).collect();
            assert_eq!(awaits, [10, 20]);
        }
    }

    #[test]
    fn ordered_writes_and_null_references_need_no_check() {
        assert!(orphans(false, 10, Value::Text(b"5")).is_empty());
        assert!(orphans(false, 0, Value::Text(b"6")).is_empty());
        assert!(orphans(false, 0, Value::Null).is_empty());
    }
}
