//! The rows that a table's quarantined changes refer to. Automatic repair overwrites no others.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::pin::pin;

use anyhow::{Result, ensure};
use futures_util::TryStreamExt as _;
use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::old_values;
use synapsedb_replica::this_node::ThisNode;

use super::protocol::{TableDefinition, TypedColumn};

/// The text of a row's values by column name.
pub(super) type NamedValues<'a> = BTreeMap<&'a str, Option<&'a [u8]>>;

/// The operations that a repair may perform on a row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permission {
    /// A change writes the row. If the source lacks the row, the source may have lost it.
    Write,
    /// A change removes the row.
    WriteOrDelete,
}

/// The old and new rows of the changes, each identified by its primary key or else by its replica identity. For a table
/// without a key, that is the whole row, except for the columns that were added later.
#[derive(Default)]
pub(super) struct QuarantinedRows {
    hasher: RandomState,
    /// The hashes of the identifying values, by the names of their columns.
    rows: BTreeMap<Vec<String>, HashMap<u64, Permission>>,
    /// The commit time of the last quarantined `TRUNCATE`.
    truncated_at: Option<String>,
    /// Whether a retried `TRUNCATE` may have removed later rows.
    pub(super) has_retried_truncate: bool,
    /// Whether a change identifies no row of the table as it is now.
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
            ensure!(
                !row.get::<_, bool>(3),
                "the table has undecodable rows that only this node stores"
            );
            let commit_time: Option<String> = row.get(2);
            rows.has_unapplied |= commit_time.is_some();
            let messages: [Option<&[u8]>; 2] = [row.get(0), row.get(1)];
            match messages.map(|message| pgoutput::decode(message?).ok()) {
                [_, Some(Message::Change(Change::Truncate { .. }))] => {
                    rows.has_retried_truncate |= commit_time.is_none();
                    rows.truncated_at = rows.truncated_at.take().max(commit_time);
                }
                [Some(Message::Relation(relation)), Some(Message::Change(change))] => {
                    rows.add_change(table, &relation, &change);
                }
                _ => rows.has_unidentified = true,
            }
        }
        Ok(rows)
    }

    /// Whether some rows are identified by more than the primary key.
    pub(super) fn needs_values(&self, table: &TableDefinition) -> bool {
        self.truncated_at.is_some()
            || self.rows.keys().flatten().any(|name| !has_column(&table.key, name))
    }

    pub(super) fn permission(&self, row: &NamedValues<'_>) -> Option<Permission> {
        self.rows
            .iter()
            .filter_map(|(names, hashes)| hashes.get(&self.hash(names, row)?))
            .max()
            .copied()
    }

    /// Whether a local row with this commit time precedes a quarantined `TRUNCATE`. Old rows have no commit time.
    pub(super) fn is_truncated(&self, commit_time: Option<&str>) -> bool {
        commit_time < self.truncated_at.as_deref()
    }

    fn hash(&self, names: &[String], row: &NamedValues<'_>) -> Option<u64> {
        let values: Option<Vec<_>> = names.iter().map(|name| row.get(name.as_str())).collect();
        Some(self.hasher.hash_one(values?))
    }

    fn add_change(&mut self, table: &TableDefinition, relation: &Relation, change: &Change<'_>) {
        let (old, new) = change.rows();
        // The new row keeps the unchanged values of the old one.
        let (mut row, mut identities) = (NamedValues::new(), Vec::new());
        for values in old.map(old_values).into_iter().chain(new.map(Vec::as_slice)) {
            for (column, value) in relation.columns.iter().zip(values) {
                match value {
                    Value::Null => row.insert(&column.name, None),
                    Value::Text(text) => row.insert(&column.name, Some(*text)),
                    Value::Binary(_) => row.remove(column.name.as_str()),
                    Value::Unchanged => None,
                };
            }
            identities.push(self.identify(table, relation, &row));
        }
        let mut removes_row = old.is_some() && identities.first() != identities.get(1);
        for identity in identities {
            let is_removed = std::mem::take(&mut removes_row);
            self.has_unidentified |= identity.as_ref().is_none_or(|identity| !identity.is_exact);
            let Some(Identity { names, hash, is_exact }) = identity else { continue };
            let known =
                self.rows.entry(names).or_default().entry(hash).or_insert(Permission::Write);
            if is_removed && is_exact {
                *known = Permission::WriteOrDelete;
            }
        }
    }

    fn identify(
        &self,
        table: &TableDefinition,
        relation: &Relation,
        row: &NamedValues<'_>,
    ) -> Option<Identity> {
        let exists =
            |name: &String| has_column(&table.columns, name) || has_column(&table.key, name);
        let mut names = identifying_columns(table, relation, row);
        let is_exact = names.iter().all(exists);
        names.retain(exists);
        let hash = self.hash(&names, row)?;
        (!names.is_empty() && (is_exact || table.key.is_empty())).then_some(Identity {
            names,
            hash,
            is_exact,
        })
    }
}

/// The identifying columns of a row, and the hash of their values.
#[derive(PartialEq)]
struct Identity {
    names: Vec<String>,
    hash: u64,
    /// False if a keyless row had further columns, which have been renamed or dropped.
    is_exact: bool,
}

fn identifying_columns(
    table: &TableDefinition,
    relation: &Relation,
    row: &NamedValues<'_>,
) -> Vec<String> {
    let is_sent = |column: &TypedColumn| matches!(row.get(column.name.as_str()), Some(Some(_)));
    if !table.key.is_empty() && table.key.iter().all(is_sent) {
        return table.key.iter().map(|column| column.name.clone()).collect();
    }
    // Inserts do not need a replica identity.
    let has_identity = relation.columns.iter().any(|column| column.in_key);
    let columns = relation.columns.iter().filter(|column| column.in_key || !has_identity);
    let mut names: Vec<_> = columns.map(|column| column.name.clone()).collect();
    names.retain(|name| !has_column(&table.generated, name));
    names
}

fn has_column(columns: &[TypedColumn], name: &str) -> bool {
    columns.iter().any(|column| column.name == name)
}
