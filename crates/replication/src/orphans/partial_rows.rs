//! Reverts orphans in a partially stored table, whose rows the primary may lack. The spools have complete rows: each
//! affected row gets its last version from another node, or else the one that the first orphan replaced.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use synapsedb_core::change::{Change, Relation};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_replica::placement::filter::{
    self, Disposition, LocalShards, REPLACE, Replacements, Row, RowFilter,
};
use synapsedb_spool::Header;

use super::table::Table;

/// The affected rows of one table, by primary key.
pub(super) struct PartialRows {
    shards: LocalShards,
    /// The relation of the last change, and its filter.
    last: Option<(Relation, Arc<RowFilter>)>,
    rows: BTreeMap<Row, Version>,
}

struct Version {
    filter: Arc<RowFilter>,
    disposition: Disposition,
    exists: bool,
    row: Row,
    /// The transaction that wrote this version; `None` if the version precedes the orphans.
    writer: Option<(NodeId, Lsn)>,
}

impl PartialRows {
    /// The state for a partially stored table; `None` if all nodes store the table.
    pub(super) async fn of(client: &Client, table: &Table) -> Result<Option<Self>> {
        let row = client
            .query_one("select synapsedb.row_filter($1::text::regclass)::text", &[&table.quoted()])
            .await?;
        let shards = row.get::<_, Option<&str>>(0).map(serde_json::from_str).transpose()?;
        Ok(shards.map(|shards| Self { shards, last: None, rows: BTreeMap::new() }))
    }

    /// Adds a change with its transaction. The orphans' changes must come first, in order, then those of other nodes.
    pub(super) fn add(
        &mut self,
        table: &Table,
        relation: &Relation,
        change: &Change<'_>,
        other: Option<(NodeId, &Header)>,
    ) -> Result<()> {
        let is_same = (&relation.schema, &relation.name) == (&table.schema, &table.name)
            && table.has_columns(relation.columns.iter().map(|column| &column.name));
        ensure!(
            is_same && !matches!(change, Change::Truncate { .. }),
            "partially stored table {} was altered or truncated; reseed this node",
            table.quoted()
        );
        let filter = match self.last.as_ref().filter(|(known, _)| known == relation) {
            Some((_, filter)) => filter.clone(),
            None => self
                .last
                .insert((relation.clone(), RowFilter::new(self.shards.clone(), relation)?))
                .1
                .clone(),
        };
        let disposition = filter.disposition(change);
        let (old, new) = filter::images(change)?;
        for (is_new, row) in
            old.map(|row| (false, row)).into_iter().chain(new.map(|row| (true, row)))
        {
            let value = |name: &String| {
                row.get(relation.columns.iter().position(|column| column.name == *name)?).cloned()
            };
            let key: Row = table
                .key_columns(relation)
                .iter()
                .map(value)
                .collect::<Option<_>>()
                .context("a row lacks its key")?;
            let is_later = match (self.rows.get(&key), other) {
                (Some(known), Some((origin, header))) => known
                    .writer
                    .is_none_or(|(node, lsn)| node == origin || header.vector.get(node) >= lsn),
                (known, other) => known.is_none() && other.is_none(),
            };
            if is_later {
                let writer = other.map(|(origin, header)| (origin, header.commit_lsn));
                let exists = is_new == writer.is_some();
                self.rows.insert(
                    key,
                    Version { filter: filter.clone(), disposition, exists, row, writer },
                );
            }
        }
        Ok(())
    }

    /// Writes the rows in the open transaction, and returns how many exist.
    pub(super) async fn replace(&self, client: &Client) -> Result<usize> {
        // All rows are deleted first, because they may hold each other's unique values.
        let existing = self.rows.values().filter(|version| version.exists);
        let deletes = self.rows.values().map(|version| (false, version));
        let steps: Vec<_> = deletes.chain(existing.map(|version| (true, version))).collect();
        let mut replacements = Replacements::default();
        for (done, (exists, version)) in (1..).zip(&steps) {
            replacements.push(&version.filter, version.disposition, *exists, version.row.clone());
            if replacements.is_full() || done == steps.len() {
                client.execute(REPLACE, &[&replacements.take()]).await?;
            }
        }
        Ok(steps.len() - self.rows.len())
    }
}
