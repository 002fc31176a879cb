//! Repeats an orphan on the primary, under row locks, unless one of its rows has changed since.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::term::Term;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::quote;

use super::references::References;
use super::staging::LargeValues;
use super::table::{self, Table};
use crate::ddl;
use crate::recent::RecentWrites;
use crate::spool::{Header, Spool};
use crate::terms::changes::ChangeReader;
use crate::terms::marker::REVERT_ORIGIN;
use crate::terms::rows::keys_of;
use crate::this_node::origin::parse_origin_name;

/// Commit times are not strictly in commit order; the earliest of this many transactions counts.
const REORDERED_MAX: usize = 256;

/// Replays the orphans of one term, one after the other.
pub(super) struct Replayer<'a> {
    recent: &'a RecentWrites,
    client: &'a Client,
    term: Term,
    /// The commit times of the transactions that replayed earlier orphans of the term.
    replays: BTreeSet<Timestamp>,
    /// The replication origins by local number.
    origins: HashMap<i64, String>,
    /// For each other node, the commit time from which the current orphan has not seen its writes.
    unseen_from: BTreeMap<NodeId, Timestamp>,
    tables: HashMap<(String, String), Arc<Table>>,
    references: References,
}

/// A row that an orphan updates or deletes.
#[derive(Deserialize)]
struct LockedRow {
    ctid: String,
    origin: Option<i64>,
    /// Absent for a row that this transaction wrote, or that is very old.
    commit_us: Option<i64>,
    references: Vec<String>,
}

impl<'a> Replayer<'a> {
    pub(super) fn new(recent: &'a RecentWrites, client: &'a Client, term: Term) -> Self {
        Self {
            recent,
            client,
            term,
            replays: BTreeSet::new(),
            origins: HashMap::new(),
            unseen_from: BTreeMap::new(),
            tables: HashMap::new(),
            references: References::default(),
        }
    }

    /// These orphans of the term have been replayed, by this node or by an earlier primary.
    pub(super) async fn note_replayed(&mut self, orphans: &[Lsn]) -> Result<()> {
        let (term, orphans) = (self.term.id.0.cast_signed(), orphans.iter().map(Lsn::to_string));
        let orphans: Vec<_> = orphans.collect();
        for row in
            self.client.query(include_str!("sql/replayed_at.sql"), &[&term, &orphans]).await?
        {
            self.replays.extend(row.get::<_, Option<i64>>(0).map(Timestamp::from_unix_us));
        }
        Ok(())
    }

    /// Determines which local rows the orphan cannot have seen.
    ///
    /// # Errors
    /// A spool or the server cannot be read, which says nothing about the orphan.
    pub(super) async fn prepare(&mut self, header: &Header) -> Result<()> {
        let origins = self.client.query(include_str!("../apply/sql/origins.sql"), &[]).await?;
        let origin = |row: &tokio_postgres::Row| Ok((row.get::<_, &str>(0).parse()?, row.get(1)));
        self.origins = origins.iter().map(origin).collect::<Result<_>>()?;
        (self.tables, self.references, self.unseen_from) = Default::default();
        for (node, (_, spool)) in self.recent.spools.all() {
            if node != self.term.node {
                self.unseen_from.insert(node, unseen_from(&spool, header).await?);
            }
        }
        Ok(())
    }

    /// Applies the orphan's changes in the open transaction, and returns their number.
    ///
    /// # Errors
    /// The orphan conflicts with the current data, or the server or the spool reports an error.
    pub(super) async fn apply(&mut self, reader: &mut ChangeReader) -> Result<i64> {
        let mut changes = 0;
        while let Some(raw) = reader.next_message().await? {
            match pgoutput::decode(&raw)? {
                Message::LogicalMessage { prefix: ddl::PREFIX, .. } => bail!("it contains DDL"),
                Message::Change(Change::Truncate { .. }) => bail!("it contains TRUNCATE"),
                Message::Change(change) => {
                    let relation = reader.relation(change.relation())?;
                    self.change(&relation, &change).await?;
                    changes += 1;
                }
                _ => {}
            }
        }
        self.references.check(self.client).await?;
        Ok(changes)
    }

    async fn table(&mut self, relation: &Relation) -> Result<Arc<Table>> {
        let name = (relation.schema.clone(), relation.name.clone());
        if let Some(table) = self.tables.get(&name) {
            return Ok(table.clone());
        }
        let quoted = quote::qualified(&name.0, &name.1);
        self.client
            .batch_execute(&format!("lock table only {quoted} in row exclusive mode"))
            .await?;
        let table = Table::by_name(self.client, &name.0, &name.1).await?;
        let table = Arc::new(table.with_context(|| format!("table {quoted} does not exist"))?);
        ensure!(!table.has_deferrable_index, "table {quoted} has a deferrable unique constraint");
        self.tables.insert(name, table.clone());
        Ok(table)
    }

    async fn change(&mut self, relation: &Relation, change: &Change<'_>) -> Result<()> {
        let table = self.table(relation).await?;
        let (name, references) = (table.quoted(), table::literals_of(References::columns(&table)));
        let old = match change {
            Change::Insert { .. } => None,
            _ => Some(self.lock(&table, relation, change, &references).await?),
        };
        let mut large = LargeValues::default();
        let values = match change.rows().1 {
            Some(new) => Some(literals(&table, relation, new, &mut large)?),
            None => None,
        };
        let uses_defaults =
            old.is_none() && values.as_ref().map(Vec::len) != Some(table.stored_count());
        let statement = match (&old, values) {
            (None, values) => {
                let (columns, values): (Vec<_>, Vec<_>) = values.into_iter().flatten().unzip();
                table::insert(&name, &columns, &[values.join(", ")])
            }
            (Some(old), None) => format!("delete from only {name} t where t.ctid = {}", old.ctid),
            (Some(old), Some(values)) => match update(&table, &old.ctid, values)? {
                Some(update) => update,
                None => return Ok(()),
            },
        };
        let statement = format!("{statement} returning pg_catalog.to_json({references})::text");
        let statement = table::statement(&name, &statement, &large.stage(self.client).await?);
        // The defaults of omitted columns are the owner's code.
        let statement = if uses_defaults { statement.always() } else { statement };
        let rows = table::rows(self.client, statement).await?;
        let new = rows.first().with_context(|| format!("a row of {name} could not be written"))?;
        let new: Vec<String> = serde_json::from_str(new)?;
        let new = change.rows().1.map(|_| new.as_slice());
        self.references.note(&table, old.as_ref().map(|old| old.references.as_slice()), new);
        Ok(())
    }

    /// Locks the row that a change replaces, and verifies that the orphan has seen its writer.
    async fn lock(
        &self,
        table: &Table,
        relation: &Relation,
        change: &Change<'_>,
        references: &str,
    ) -> Result<LockedRow> {
        let (name, columns) = (table.quoted(), table.key_columns(relation));
        let keys = keys_of(&columns, relation, change);
        let keys = keys.with_context(|| format!("a row of {name} cannot be identified"))?;
        let (mut filter, mut large) = (vec!["true".to_owned()], LargeValues::default());
        for (column, value) in columns.iter().zip(&keys[0]) {
            let literal = large.literal(value.map(Cow::Borrowed));
            filter.push(table.column(column)?.equals(&literal));
        }
        let filter = filter.join(" and ");
        let parts = [("table", name.as_str()), ("filter", &filter), ("references", references)];
        let sql = quote::fill(include_str!("sql/lock_row.sql"), &parts);
        let staged = large.stage(self.client).await?;
        let rows = table::rows(self.client, table::statement(&name, &sql, &staged)).await?;
        let row = rows.first().with_context(|| format!("a row of {name} no longer exists"))?;
        let row: LockedRow = serde_json::from_str(row)?;
        // Without a key, the row was found by all its values, and equal rows are interchangeable.
        let is_keyless = !table.has_primary_key() && columns.len() == relation.columns.len();
        ensure!(
            is_keyless || self.has_seen(&row),
            "a row of {name} was changed after the failover"
        );
        Ok(row)
    }

    fn has_seen(&self, row: &LockedRow) -> bool {
        let Some(time) = row.commit_us.map(Timestamp::from_unix_us) else { return true };
        let here = self.recent.node.identity.node;
        let writer = match row.origin.and_then(|origin| self.origins.get(&origin)) {
            None => Some(here),
            // Such a row has lost its commit time. It can be newer than the orphan if this node's term was later.
            Some(origin) if origin == REVERT_ORIGIN => {
                let state = self.recent.node.raft.state();
                return !state
                    .terms
                    .ended()
                    .any(|term| term.node == here && term.id > self.term.id);
            }
            Some(origin) => parse_origin_name(origin).map(|(node, _)| node),
        };
        let unseen_from = writer.and_then(|writer| self.unseen_from.get(&writer));
        let unseen_from = unseen_from.or_else(|| self.unseen_from.values().min());
        writer == Some(self.term.node)
            || self.replays.contains(&time)
            || unseen_from.is_some_and(|unseen_from| time < *unseen_from)
    }
}

/// The earliest commit time of the transactions in `spool` that the orphan had not seen.
async fn unseen_from(spool: &Spool, orphan: &Header) -> Result<Timestamp> {
    let seen = orphan.vector.get(spool.id().origin);
    let mut reader = ChangeReader::after(spool, Lsn(seen.0.saturating_sub(1)))?;
    let (mut earliest, mut last_seen) = (None, None);
    for _ in 0..REORDERED_MAX {
        match reader.next_transaction().await? {
            Some(header) if header.commit_lsn <= seen => last_seen = Some(header.commit_time),
            Some(Header { commit_time, .. }) => {
                earliest =
                    Some(earliest.map_or(commit_time, |time: Timestamp| time.min(commit_time)));
            }
            None => break,
        }
    }
    let after_seen = last_seen.map(|time| Timestamp(time.0 + 1));
    Ok(earliest.or(after_seen).unwrap_or(orphan.commit_time).min(orphan.commit_time))
}

/// The names and literals of the values that a new row contains.
fn literals<'a>(
    table: &Table,
    relation: &Relation,
    row: &[Value<'a>],
    large: &mut LargeValues<'a>,
) -> Result<Vec<(String, String)>> {
    let mut literals = Vec::with_capacity(row.len());
    for (column, value) in relation.columns.iter().zip(row) {
        let text = match *value {
            Value::Unchanged => continue,
            _ if table.column(&column.name)?.is_generated => continue,
            Value::Null => None,
            Value::Text(text) => Some(std::str::from_utf8(text)?),
            Value::Binary(_) => bail!("a value of column \"{}\" is in binary format", column.name),
        };
        literals.push((column.name.clone(), large.literal(text.map(Cow::Borrowed))));
    }
    Ok(literals)
}

/// The UPDATE of one row; `None` if there is nothing to assign. An identity column cannot be assigned, so the
/// statement matches no row if the orphan changed one.
fn update(table: &Table, ctid: &str, values: Vec<(String, String)>) -> Result<Option<String>> {
    let (mut set, mut filter) = (Vec::new(), vec![format!("t.ctid = {ctid}")]);
    for (name, literal) in values {
        let column = table.column(&name)?;
        match column.is_always_identity {
            true => filter.push(column.equals(&literal)),
            false => set.push(format!("{} = {literal}", quote::ident(&name))),
        }
    }
    ensure!(!set.is_empty() || filter.len() == 1, "it updates only an identity column");
    let (name, filter) = (table.quoted(), filter.join(" and "));
    Ok((!set.is_empty())
        .then(|| format!("update only {name} t set {} where {filter}", set.join(", "))))
}
