//! Finds the writer of a row when the server cannot identify it, by reading the spools. They hold every transaction
//! that some member may not have seen.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use synapsedb_core::change::Change;
use synapsedb_core::group::{FallbackWriter, Span};
use synapsedb_core::history::Digest;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::rewrite::Writers;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_spool::{Spool, SpoolError};

use super::keys::{LocalKeys, RowKeys};
use super::{RecentWrites, relation_id};
use crate::recent;

/// The number of attempts to read a spool that is trimmed concurrently. All members have seen the trimmed part.
const READS_MAX: u32 = 5;

/// The table whose writers are searched for.
#[derive(Clone)]
pub struct Table {
    /// The table's schema.
    pub schema: String,
    /// The table's name.
    pub name: String,
    /// The unique indexes of the local table.
    pub keys: LocalKeys,
}

/// The writer of a remote row with a given commit timestamp (stamp).
pub enum FoundWriter {
    /// This transaction.
    Writer(RowVersion),
    /// The transaction that has this commit timestamp, or an unknown transaction.
    OfTheStamp,
    /// A writer that all future transactions have seen.
    Earlier,
}

/// Finds the writer of a row with this stamp of node `stamp.origin`. The row may have been applied in a group.
///
/// # Errors
/// A spool cannot be read.
pub fn of_stamp(
    recent: &RecentWrites,
    stamp: RowVersion,
    table: &Table,
    row: Digest,
) -> Result<FoundWriter> {
    let origin = stamp.origin;
    let stamped = recent.history().stamped(origin, stamp.commit_time);
    let Some(stamped) = stamped else { return Ok(FoundWriter::OfTheStamp) };
    let spools = spools_of(recent, origin);
    // An orphan is never applied, so no group includes one.
    let reading = WriterScan { origin, span: stamped.span, table, absent: &BTreeSet::new() };
    let mut writers = Writers::default();
    for spool in &spools {
        reading.read(spool, &mut writers)?;
    }
    let first_kept = spools.iter().map(Spool::first_available).min().unwrap_or_default();
    Ok(match (writers.of(row), stamped.fallback_writer(first_kept)) {
        (Some(version), _) => FoundWriter::Writer(version),
        (None, FallbackWriter::OfTheStamp) => FoundWriter::OfTheStamp,
        (None, FallbackWriter::Earlier) => FoundWriter::Earlier,
    })
}

/// The spools of an origin, those of earlier incarnations first.
pub fn spools_of(recent: &RecentWrites, origin: NodeId) -> Vec<Spool> {
    let ended = recent.spools.ended().into_iter().filter(|((of, _), _)| *of == origin);
    ended.map(|(_, spool)| spool).chain(recent.spools.get(origin).map(|(_, spool)| spool)).collect()
}

/// The last writers of the table's rows, among each origin's transactions in `span`.
///
/// # Errors
/// A spool cannot be read.
pub async fn last(
    recent: &RecentWrites,
    table: Table,
    span: impl Fn(NodeId) -> Option<Span> + Send + 'static,
) -> Result<Writers> {
    scan(recent, table, span, false).await
}

/// Like [`last`] for spans that a transaction had seen. It may have seen a global transaction only as the copy that
/// this node has skipped, so such a copy counts.
///
/// # Errors
/// A spool cannot be read.
pub(crate) async fn last_seen(
    recent: &RecentWrites,
    table: Table,
    span: impl Fn(NodeId) -> Option<Span> + Send + 'static,
) -> Result<Writers> {
    scan(recent, table, span, true).await
}

/// The rows that a transaction wrote to the table before its last truncate of the table. `None` if the truncate is not
/// in the spool.
///
/// # Errors
/// A spool cannot be read.
pub(crate) async fn before_truncate(
    recent: &RecentWrites,
    table: Table,
    by: RowVersion,
) -> Result<Option<Writers>> {
    let spools = spools_of(recent, by.origin);
    let holds =
        |spool: &Spool| spool.first_available() < by.lsn && by.lsn <= *spool.tail_watch().borrow();
    let Some(spool) = spools.into_iter().find(holds) else { return Ok(None) };
    // The first pass finds the truncate, so that a large load after it takes no memory.
    let read = move || {
        let (mut truncates, mut writers) = (0_usize, Writers::default());
        visit_changes(&spool, by.lsn, &table, |_, change| {
            truncates += usize::from(matches!(change, Change::Truncate { .. }));
            true
        })?;
        visit_changes(&spool, by.lsn, &table, |keys, change| {
            truncates -= usize::from(matches!(change, Change::Truncate { .. }));
            if let Some(row) = change.rows().1.and_then(|new| keys.row(new)) {
                writers.wrote(row, by);
            }
            truncates > 0
        })?;
        Ok(Some(writers))
    };
    tokio::task::spawn_blocking(read).await.context("the spool reader task panicked")?
}

async fn scan(
    recent: &RecentWrites,
    table: Table,
    span: impl Fn(NodeId) -> Option<Span> + Send + 'static,
    counts_skipped_copies: bool,
) -> Result<Writers> {
    let ended = recent.spools.ended().into_iter().map(|((origin, _), spool)| (origin, spool));
    let open = recent.spools.all().into_iter().map(|(origin, (_, spool))| (origin, spool));
    let mut spools = Vec::new();
    for (origin, spool) in ended.chain(open).collect::<Vec<_>>() {
        let absent = match counts_skipped_copies {
            true => recent.terms.absent_orphans(&spool).await?,
            false => recent.absent(&spool).await?,
        };
        spools.push((origin, absent, spool));
    }
    let read = move || {
        // The incarnations of an origin are consecutive. Between origins, the latest write counts.
        let mut of_origins: BTreeMap<NodeId, Writers> = BTreeMap::new();
        for (origin, absent, spool) in spools {
            let Some(span) = span(origin) else { continue };
            let writers = of_origins.entry(origin).or_default();
            WriterScan { origin, span, table: &table, absent: &absent }.read(&spool, writers)?;
        }
        let mut all = Writers::default();
        of_origins.into_values().for_each(|writers| all.merge(writers));
        Ok(all)
    };
    tokio::task::spawn_blocking(read).await.context("the spool reader task panicked")?
}

/// The part of a spool that is scanned for the writers of rows.
struct WriterScan<'r> {
    origin: NodeId,
    span: Span,
    table: &'r Table,
    /// The transactions that have no effect on this node.
    absent: &'r BTreeSet<Lsn>,
}

impl WriterScan<'_> {
    /// Reads the last writers of the table's rows, among the transactions of the span.
    ///
    /// # Errors
    /// The spool of the origin cannot be read.
    fn read(&self, spool: &Spool, writers: &mut Writers) -> Result<()> {
        let mut reads = 0;
        loop {
            reads += 1;
            let Err(error) = self.read_once(spool, writers) else { return Ok(()) };
            let cut = matches!(error.downcast_ref(), Some(SpoolError::Gone { .. }));
            if !cut || reads == READS_MAX {
                let origin = self.origin;
                return Err(error.context(format!(
                    "could not read row writers from the spool of node {origin}"
                )));
            }
        }
    }

    fn read_once(&self, spool: &Spool, writers: &mut Writers) -> Result<()> {
        let mut reader = spool.reader_after(self.span.after.max(spool.first_available()))?;
        let mut relations: BTreeMap<u32, Option<RowKeys>> = BTreeMap::new();
        let mut version = None;
        while let Some(frame) = reader.try_next()? {
            if let Some(header) = frame.header() {
                if header.commit_lsn > self.span.through {
                    break;
                }
                let has_effect = !self.absent.contains(&header.commit_lsn);
                version = has_effect.then(|| recent::version(self.origin, &header));
            }
            let Some(version) = version else { continue };
            for raw in frame.messages() {
                let relation = relation_id(&raw);
                match raw.first() {
                    Some(b'R') => drop(relations.insert(relation, keys_of(&raw, self.table)?)),
                    Some(b'I' | b'U') => {
                        if let Some(Some(keys)) = relations.get(&relation) {
                            note(&raw, keys, version, writers)?;
                        }
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

/// Passes the inserts, updates and truncates of the table in one transaction to `visit`, until that returns false.
fn visit_changes(
    spool: &Spool,
    lsn: Lsn,
    table: &Table,
    mut visit: impl FnMut(&RowKeys, &Change<'_>) -> bool,
) -> Result<()> {
    let (mut reader, mut relations) = (spool.reader_from(lsn)?, BTreeMap::new());
    while let Some(frame) = reader.try_next()?
        && frame.commit_lsn().is_none_or(|found| found == lsn)
    {
        for raw in frame.message_slices() {
            if raw.first() == Some(&b'R') {
                relations.insert(relation_id(raw), keys_of(raw, table)?);
            } else if matches!(raw.first(), Some(b'I' | b'U' | b'T'))
                && let Message::Change(change) = pgoutput::decode(raw)?
            {
                let keys = |id: &u32| relations.get(id).and_then(Option::as_ref);
                let keys = match &change {
                    Change::Truncate { relations: ids, .. } => ids.iter().find_map(keys),
                    Change::Insert { relation, .. }
                    | Change::Update { relation, .. }
                    | Change::Delete { relation, .. } => keys(relation),
                };
                if keys.is_some_and(|keys| !visit(keys, &change)) {
                    return Ok(());
                }
            }
        }
    }
    Ok(())
}

/// The positions of the table's key; `None` for another table, or if the key was different.
fn keys_of(raw: &[u8], table: &Table) -> Result<Option<RowKeys>> {
    let Message::Relation(relation) =
        pgoutput::decode(raw).context("could not decode a relation message")?
    else {
        return Ok(None);
    };
    let is_it = (&relation.schema, &relation.name) == (&table.schema, &table.name);
    Ok(if is_it { RowKeys::new(&relation, &table.keys) } else { None })
}

fn note(raw: &[u8], keys: &RowKeys, version: RowVersion, writers: &mut Writers) -> Result<()> {
    let written: Option<Digest> = match pgoutput::decode(raw)? {
        Message::Change(Change::Insert { new, .. } | Change::Update { new, .. }) => keys.row(&new),
        Message::Change(Change::Delete { .. } | Change::Truncate { .. })
        | Message::LogicalMessage { .. }
        | Message::Begin { .. }
        | Message::Commit { .. }
        | Message::Origin { .. }
        | Message::Relation(_)
        | Message::Type { .. } => None,
    };
    written.into_iter().for_each(|row| writers.wrote(row, version));
    Ok(())
}
