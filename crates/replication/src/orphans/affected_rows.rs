//! Determines which rows of a former primary its orphans may have affected, and replaces them from a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use synapsedb_core::change::{Change, Relation};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::queries;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::terms::rows::{Key, RowSet};
use synapsedb_replica::terms::scan::relations_of;
use synapsedb_spool::{Header, Spool};
use synapsedb_transactions::replay::staging::{self, StagedChunks};

use super::partial_rows::PartialRows;
use super::snapshot::{ReadRequest, Rows, Snapshot, TableName};
use super::table::{self, Table};

/// How many key values one statement contains at most.
const VALUES_PER_STATEMENT: usize = 20_000;

/// The rows to replace.
pub(super) struct AffectedRows {
    tables: BTreeMap<TableName, AffectedTable>,
    /// The positions of the other nodes that the first orphan had seen.
    seen: VersionVector,
    /// The latest commit time of an orphan.
    latest: Timestamp,
}

struct AffectedTable {
    table: Table,
    rows: RowSet,
    partial: Option<PartialRows>,
}

impl AffectedRows {
    /// The rows that these transactions of the local spool changed, in the tables that still exist.
    pub(super) async fn of_orphans(
        client: &Client,
        spool: &Spool,
        orphans: &[Lsn],
    ) -> Result<Self> {
        let (tables, seen) = (BTreeMap::new(), VersionVector::new());
        let mut affected = Self { tables, seen, latest: Timestamp::default() };
        let mut known: BTreeMap<u32, (Arc<Relation>, Option<TableName>)> = BTreeMap::new();
        for (place, lsn) in orphans.iter().enumerate() {
            let (mut reader, header) = ChangeReader::at(spool, *lsn).await?;
            affected.latest = affected.latest.max(header.commit_time);
            if place == 0 {
                affected.seen = header.vector;
            }
            while let Some(raw) = reader.next_message().await? {
                let Message::Change(change) = pgoutput::decode(&raw)? else { continue };
                for id in relations_of(&change) {
                    let relation = reader.relation(id)?;
                    let name = match known.remove(&id) {
                        Some((last, name)) if Arc::ptr_eq(&last, &relation) || last == relation => {
                            name
                        }
                        _ => affected.add_table(client, &relation).await?,
                    };
                    if let Some(table) =
                        name.as_ref().and_then(|name| affected.tables.get_mut(name))
                    {
                        table.rows.add_listable(&relation, &change);
                        if let Some(partial) = &mut table.partial {
                            partial.add(&table.table, &relation, &change, None)?;
                        }
                    }
                    known.insert(id, (relation, name));
                }
            }
        }
        Ok(affected)
    }

    /// Finds a table of an orphan by its OID, since replicated DDL may have renamed it.
    async fn add_table(
        &mut self,
        client: &Client,
        relation: &Relation,
    ) -> Result<Option<TableName>> {
        let Some(table) = Table::by_oid(client, relation.id).await? else { return Ok(None) };
        let (name, columns) =
            ((table.schema.clone(), table.name.clone()), table.key_columns(relation));
        let is_identified = table.is_identified_by(relation, &columns);
        let new = AffectedTable {
            partial: PartialRows::of(client, &table).await?,
            table,
            rows: RowSet::new(columns.clone()),
        };
        let affected = self.tables.entry(name.clone()).or_insert(new);
        if !is_identified || affected.rows.columns() != columns {
            affected.rows.add_all();
        }
        Ok(Some(name))
    }

    /// The names of the tables, in order.
    pub(super) fn tables(&self) -> Vec<TableName> {
        self.tables.keys().cloned().collect()
    }

    /// Adds the rows of other nodes' transactions that conflict resolution may have resolved differently here: writes
    /// that are older than an orphan, writes under a conflict policy, and writes that move an affected row.
    pub(super) async fn add_conflicting(
        &mut self,
        spools: &BTreeMap<NodeId, Spool>,
        through: &VersionVector,
    ) -> Result<()> {
        let count = |affected: &Self| -> Vec<_> {
            affected.tables.values().map(|table| table.rows.keys().map(|keys| keys.len())).collect()
        };
        self.add_later_versions(spools, through).await?;
        // A row can be moved by several nodes in turn.
        loop {
            let before = count(self);
            for (origin, spool) in spools {
                let (range, latest) = ((self.seen.get(*origin), through.get(*origin)), self.latest);
                self.visit(spool, range, |affected, relation, change, header| {
                    let is_suspect = header.commit_time <= latest || affected.table.has_policy;
                    let is_truncate = matches!(change, Change::Truncate { .. });
                    // A later TRUNCATE removed the same rows on every node.
                    if is_suspect || !is_truncate && affected.rows.is_touched_by(relation, change) {
                        affected.rows.add_listable(relation, change);
                    }
                })
                .await?;
            }
            if count(self) == before {
                return Ok(());
            }
        }
    }

    /// Verifies that no transaction of `spool` after `after` changes an affected row.
    pub(super) async fn check_untouched(
        &mut self,
        spool: &Spool,
        after: Lsn,
        except: &[Lsn],
    ) -> Result<()> {
        let (mut is_touched, mut from) = (false, after);
        for end in except.iter().copied().filter(|lsn| *lsn > after).chain([Lsn(u64::MAX)]) {
            self.visit(spool, (from, Lsn(end.0 - 1)), |affected, relation, change, _| {
                is_touched |= affected.rows.is_touched_by(relation, change);
            })
            .await?;
            from = end;
        }
        let origin = spool.id().origin;
        ensure!(!is_touched, "direct writes on node {origin} keep changing the same rows");
        Ok(())
    }

    /// Finds what other nodes have written to the affected rows of partially stored tables.
    async fn add_later_versions(
        &mut self,
        spools: &BTreeMap<NodeId, Spool>,
        through: &VersionVector,
    ) -> Result<()> {
        let mut result = Ok(());
        if self.tables.values().all(|table| table.partial.is_none()) {
            return result;
        }
        for (origin, spool) in spools {
            self.visit(
                spool,
                (self.seen.get(*origin), through.get(*origin)),
                |affected, relation, change, header| {
                    if let Some(partial) = affected.partial.as_mut().filter(|_| result.is_ok()) {
                        result =
                            partial.add(&affected.table, relation, change, Some((*origin, header)));
                    }
                },
            )
            .await?;
        }
        result
    }

    /// Calls `visit` for each change of an affected table in the transactions after `after`, up to `through`.
    async fn visit(
        &mut self,
        spool: &Spool,
        (after, through): (Lsn, Lsn),
        mut visit: impl FnMut(&mut AffectedTable, &Relation, &Change<'_>, &Header),
    ) -> Result<()> {
        let mut reader = ChangeReader::after(spool, after)?;
        while let Some(header) = reader.next_transaction().await?
            && header.commit_lsn <= through
        {
            while let Some(raw) = reader.next_message().await? {
                let Message::Change(change) = pgoutput::decode(&raw)? else { continue };
                for id in relations_of(&change) {
                    let relation = reader.relation(id)?;
                    let name = (relation.schema.clone(), relation.name.clone());
                    if let Some(affected) = self.tables.get_mut(&name) {
                        visit(affected, &relation, &change, &header);
                    }
                }
            }
        }
        Ok(())
    }

    /// Replaces the rows in the open transaction by those of the snapshot, and returns how many it inserted.
    pub(super) async fn replace(&self, client: &Client, snapshot: &mut Snapshot) -> Result<usize> {
        let mut inserted = 0;
        for (name, AffectedTable { table, rows, partial }) in &self.tables {
            if let Some(partial) = partial {
                inserted += partial.replace(client).await?;
                clear_quarantine(client, name, rows).await?;
                continue;
            }
            if rows.keys().is_none() {
                check_no_omitted_rows(client, name).await?;
            }
            let columns = table.copied_columns();
            // All rows are deleted first, because they may hold each other's unique values.
            for keys in batches(rows) {
                delete_rows(client, table, rows.columns(), keys.as_deref()).await?;
            }
            for (number, keys) in batches(rows).enumerate() {
                // An earlier batch may have inserted a row with an equal key in a different text representation.
                if number > 0 {
                    delete_rows(client, table, rows.columns(), keys.as_deref()).await?;
                }
                let (columns, key_columns) = (columns.clone(), rows.columns().to_vec());
                let read = ReadRequest { table: name.clone(), columns, key_columns, keys };
                snapshot.request(&read).await?;
                inserted += insert_rows(client, snapshot, table).await?;
            }
            clear_quarantine(client, name, rows).await?;
        }
        Ok(inserted)
    }
}

/// Fails if replacing the whole table could delete the only copy of a row.
async fn check_no_omitted_rows(client: &Client, table: &TableName) -> Result<()> {
    let (schema, name) = table;
    let row = client.query_one(include_str!("sql/has_omitted_rows.sql"), &[schema, name]).await?;
    ensure!(
        !row.get::<_, bool>(0),
        "table {schema}.{name} may have rows that exist only on this node; see `synapsedb repl quarantine`"
    );
    Ok(())
}

/// Deletes the rows with these keys, or all rows.
async fn delete_rows(
    client: &Client,
    table: &Table,
    columns: &[String],
    keys: Option<&[Key]>,
) -> Result<()> {
    let filter = keys.map(|keys| table.has_key_in(columns, keys)).transpose()?;
    let (quoted, filter) = (table.quoted(), filter.as_deref().unwrap_or("true"));
    let delete = format!("delete from only {quoted} t where {filter}");
    table::execute(client, staging::statement(&quoted, &delete, &[])).await
}

/// Inserts the rows that were requested from the snapshot, and returns their number.
async fn insert_rows(client: &Client, snapshot: &mut Snapshot, table: &Table) -> Result<usize> {
    let (mut inserted, mut chunks) = (0, StagedChunks::default());
    loop {
        let (rows, staged) = match snapshot.next_rows().await? {
            Rows::Complete(rows) if rows.is_empty() => return Ok(inserted),
            Rows::Complete(rows) => (rows, Vec::new()),
            Rows::Fragment { text, is_last } => {
                chunks.push(client, &text).await?;
                if !is_last {
                    continue;
                }
                (vec!["$1".to_owned()], vec![std::mem::take(&mut chunks).expression()])
            }
        };
        table.insert(client, &rows, &staged).await?;
        inserted += rows.len();
    }
}

/// The keys in groups for one statement each; a single `None` for the whole table.
fn batches(rows: &RowSet) -> impl Iterator<Item = Option<Vec<Key>>> {
    let size = (VALUES_PER_STATEMENT / rows.columns().len().max(1)).max(1);
    let mut keys = rows.keys().into_iter().flatten();
    let groups = std::iter::from_fn(move || {
        let group: Vec<_> = keys.by_ref().take(size).cloned().collect();
        (!group.is_empty()).then_some(Some(group))
    });
    groups.chain(rows.keys().is_none().then_some(None))
}

/// Deletes the quarantined changes of replaced rows: the snapshot already contains their effect.
async fn clear_quarantine(client: &Client, name: &TableName, rows: &RowSet) -> Result<()> {
    for row in client.query(include_str!("sql/quarantined.sql"), &[&name.0, &name.1]).await? {
        let relation = pgoutput::decode(row.get(1)).context("could not read the quarantine")?;
        if let (Message::Relation(relation), Ok(Message::Change(change))) =
            (relation, pgoutput::decode(row.get(2)))
            && rows.is_touched_by(&relation, &change)
        {
            let id: i64 = row.get(0);
            client.execute(queries::UNQUARANTINE, &[&id]).await?;
        }
    }
    Ok(())
}
