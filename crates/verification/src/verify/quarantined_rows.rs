//! The rows that a table's quarantined changes refer to. Automatic repair overwrites no others.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::pin::pin;

use anyhow::Result;
use futures_util::TryStreamExt as _;
use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::old_values;
use synapsedb_replica::this_node::ThisNode;

use super::protocol::{TableDefinition, TypedColumn};

/// The text of a row's values by column name.
pub(super) type NamedValues<'a> = BTreeMap<&'a str, Option<&'a [u8]>>;

/// The old and new rows of the changes, each identified by its primary key or else by its replica identity. For a table
/// without a key, that is the whole row, except for the columns that were added later.
#[derive(Default)]
pub(super) struct QuarantinedRows {
    hasher: RandomState,
    /// The hashes of the identifying values, by the names of their columns.
    rows: BTreeMap<Vec<String>, HashSet<u64>>,
    /// Whether a change identifies no row of the table as it is now, as with `TRUNCATE`.
    pub(super) has_unidentified: bool,
    /// Whether a change has not been retried successfully yet.
    pub(super) has_unapplied: bool,
}

impl QuarantinedRows {
    pub(super) async fn load(node: &ThisNode, table: &TableDefinition) -> Result<Self> {
        let (client, mut rows) = (node.sql("quarantine").await?, Self::default());
        let name = [table.table.schema.clone(), table.table.name.clone()];
        let mut changes =
            pin!(client.query_raw(include_str!("sql/quarantined_changes.sql"), name).await?);
        while let Some(row) = changes.try_next().await? {
            rows.has_unapplied |= row.get::<_, bool>(2);
            let messages: [Option<&[u8]>; 2] = [row.get(0), row.get(1)];
            match messages.map(|message| pgoutput::decode(message?).ok()) {
                [Some(Message::Relation(relation)), Some(Message::Change(change))] => {
                    rows.add_change(table, &relation, &change);
                }
                _ => rows.has_unidentified = true,
            }
        }
        Ok(rows)
    }

    /// Whether some rows are identified by columns outside the primary key.
    pub(super) fn needs_values(&self, table: &TableDefinition) -> bool {
        self.rows.keys().flatten().any(|name| !has_column(&table.key, name))
    }

    pub(super) fn contains(&self, row: &NamedValues<'_>) -> bool {
        let mut lists = self.rows.iter();
        lists
            .any(|(names, hashes)| self.hash(names, row).is_some_and(|hash| hashes.contains(&hash)))
    }

    fn hash(&self, names: &[String], row: &NamedValues<'_>) -> Option<u64> {
        let values: Option<Vec<_>> = names.iter().map(|name| row.get(name.as_str())).collect();
        Some(self.hasher.hash_one(values?))
    }

    fn add_change(&mut self, table: &TableDefinition, relation: &Relation, change: &Change<'_>) {
        let (old, new) = change.rows();
        self.has_unidentified |= old.is_none() && new.is_none();
        // The new row keeps the unchanged values of the old one.
        let mut row = NamedValues::new();
        for values in old.map(old_values).into_iter().chain(new.map(Vec::as_slice)) {
            for (column, value) in relation.columns.iter().zip(values) {
                match value {
                    Value::Null => row.insert(&column.name, None),
                    Value::Text(text) => row.insert(&column.name, Some(*text)),
                    Value::Binary(_) => row.remove(column.name.as_str()),
                    Value::Unchanged => None,
                };
            }
            let names = identifying_columns(table, relation, &row);
            match names.and_then(|names| Some((self.hash(&names, &row)?, names))) {
                Some((hash, names)) => _ = self.rows.entry(names).or_default().insert(hash),
                None => self.has_unidentified = true,
            }
        }
    }
}

fn identifying_columns(
    table: &TableDefinition,
    relation: &Relation,
    row: &NamedValues<'_>,
) -> Option<Vec<String>> {
    let is_sent = |column: &TypedColumn| matches!(row.get(column.name.as_str()), Some(Some(_)));
    if !table.key.is_empty() && table.key.iter().all(is_sent) {
        return Some(table.key.iter().map(|column| column.name.clone()).collect());
    }
    // Inserts do not need a replica identity.
    let has_identity = relation.columns.iter().any(|column| column.in_key);
    let columns = relation.columns.iter().filter(|column| column.in_key || !has_identity);
    let mut names: Vec<_> = columns.map(|column| column.name.clone()).collect();
    names.retain(|name| !has_column(&table.generated, name));
    (!names.is_empty() && names.iter().all(|name| has_column(&table.columns, name)))
        .then_some(names)
}

fn has_column(columns: &[TypedColumn], name: &str) -> bool {
    columns.iter().any(|column| column.name == name)
}
