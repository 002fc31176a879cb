//! Reads from the spools the images of a row before and after a transaction.

use std::collections::HashMap;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use synapsedb_core::change::{Change, Tuple, Value};
use synapsedb_core::history::Digest;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::keys::{LocalKeys, RowKeys};
use synapsedb_replica::recent::{old_values, relation_id};
use synapsedb_spool::{LARGE_BYTES, Spool, SpoolError};

use crate::failure::{ApplyError, ChangeError, ChangeResult};
use crate::plan::Plan;
use crate::row_by_row::target::Target;
use crate::row_by_row::toast::filled;
use crate::session::ApplySession;

/// The size of the cache, which avoids reading a large transaction once for each of its rows.
const KEPT_BYTES: usize = 64 << 20;

/// The value of a column in a row image.
#[derive(Clone, Debug)]
pub(super) enum ColumnValue {
    Null,
    Text(Bytes),
    /// A large value in binary format.
    Binary(Bytes),
    /// The stream has omitted the value.
    Unchanged,
}

/// A row before and after a write, in the plan's column order. An image is `None` if there was no row.
#[derive(Clone, Debug, Default)]
pub(super) struct RowImages {
    pub(super) old: Option<Vec<ColumnValue>>,
    pub(super) new: Option<Vec<ColumnValue>>,
}

/// The row as the stream would have it.
pub(super) fn tuple(row: &[ColumnValue]) -> Tuple<'_> {
    row.iter().map(ColumnValue::value).collect()
}

impl ColumnValue {
    fn value(&self) -> Value<'_> {
        match self {
            Self::Null => Value::Null,
            Self::Text(text) => Value::Text(text),
            Self::Binary(bytes) => Value::Binary(bytes),
            Self::Unchanged => Value::Unchanged,
        }
    }
}

/// The row images that were read from the spools for the open transaction.
#[derive(Default)]
pub(super) struct RowImageCache {
    read: HashMap<(RowVersion, usize), HashMap<Digest, RowImages>>,
    bytes: usize,
    /// Large values that are already in memory. An equal value from a spool refers to them instead of its message.
    loaded: Vec<Bytes>,
}

impl RowImageCache {
    /// The images of a row before and after a write that is in the conflict history.
    pub(super) fn get(
        &mut self,
        target: &Target<'_>,
        row: Digest,
        version: RowVersion,
    ) -> ChangeResult<RowImages> {
        let (recent, of) = (target.recent, (version, target.plan.number));
        if let Some(rows) = self.read.get(&of) {
            return Ok(rows.get(&row).cloned().unwrap_or_default());
        }
        // The write may belong to an earlier incarnation.
        let ended = recent.spools.ended().into_iter();
        let ended = ended.filter(|((origin, _), _)| *origin == version.origin);
        let current = recent.spools.get(version.origin).map(|(_, spool)| spool);
        for spool in current.into_iter().chain(ended.map(|(_, spool)| spool)) {
            let loaded = self.loaded.clone();
            let mut reading = RowImageReader::new(target.plan, row, loaded);
            if reading.read(&spool, version)? {
                let RowImageReader { mut rows, wanted, bytes, .. } = reading;
                let content = rows.get(&wanted).cloned().unwrap_or_default();
                if bytes > KEPT_BYTES {
                    rows.clear();
                }
                self.keep(of, rows, bytes);
                return Ok(content);
            }
        }
        Err(ChangeError::Transaction(ApplyError::Broken(anyhow!(
            "transaction {} of node {} is in the conflict history but not in the spool",
            version.lsn,
            version.origin
        ))))
    }

    /// Registers a large value that is already in memory.
    pub(super) fn add_loaded(&mut self, value: Bytes) {
        self.loaded.push(value);
    }

    /// Releases the values of [`Self::add_loaded`].
    pub(super) fn clear_loaded(&mut self) {
        self.loaded.clear();
    }

    fn keep(&mut self, of: (RowVersion, usize), rows: HashMap<Digest, RowImages>, bytes: usize) {
        if self.bytes + bytes <= KEPT_BYTES {
            self.bytes += bytes;
            self.read.insert(of, rows);
        }
    }
}

/// Lets the session send the large values of a row without copying them.
pub(super) fn share_row(session: &mut ApplySession, row: &[ColumnValue]) {
    for value in row {
        if let ColumnValue::Text(bytes) | ColumnValue::Binary(bytes) = value {
            session.share(bytes);
        }
    }
}

/// Reads the row images of one table from a spooled transaction.
struct RowImageReader<'p> {
    plan: &'p Plan,
    /// For each relation of the stream, its keys and the positions of the plan's columns.
    relations: HashMap<u32, (RowKeys, Vec<Option<usize>>)>,
    rows: HashMap<Digest, RowImages>,
    /// The requested row.
    wanted: Digest,
    /// The size of the rows.
    bytes: usize,
    /// See [`RowImageCache::loaded`].
    loaded: Vec<Bytes>,
}

impl<'p> RowImageReader<'p> {
    fn new(plan: &'p Plan, wanted: Digest, loaded: Vec<Bytes>) -> Self {
        Self { plan, relations: HashMap::new(), rows: HashMap::new(), wanted, bytes: 0, loaded }
    }

    /// Reads a transaction, and returns whether the spool contains it.
    fn read(&mut self, spool: &Spool, version: RowVersion) -> anyhow::Result<bool> {
        let mut reader = match spool.reader_from(version.lsn) {
            Err(SpoolError::Gone { .. }) => return Ok(false),
            reader => reader?,
        };
        while let Some(frame) = reader.try_next()? {
            let is_other = |header: &synapsedb_spool::Header| {
                (header.commit_lsn, header.commit_time) != (version.lsn, version.commit_time)
            };
            if frame.header().is_some_and(|header| is_other(&header)) {
                return Ok(false);
            }
            for raw in frame.messages() {
                self.message(&raw)?;
            }
            if frame.is_last() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn message(&mut self, raw: &Bytes) -> anyhow::Result<()> {
        match raw.first() {
            Some(b'R') => self.relation(raw),
            Some(b'I' | b'U' | b'D') if self.relations.contains_key(&relation_id(raw)) => {
                let decoded =
                    pgoutput::decode(raw).context("could not decode a spooled message")?;
                if let Message::Change(change) = decoded {
                    self.bytes += raw.len();
                    self.change(raw, &change);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn relation(&mut self, raw: &Bytes) -> anyhow::Result<()> {
        let decoded =
            pgoutput::decode(raw).context("could not decode a spooled Relation message")?;
        let Message::Relation(relation) = decoded else { return Ok(()) };
        self.relations.remove(&relation_id(raw));
        if (&relation.schema, &relation.name) != (&self.plan.schema, &self.plan.name) {
            return Ok(());
        }
        let local = LocalKeys { indexes: self.plan.indexes.clone(), policy: None };
        let place = |name: &str| relation.columns.iter().position(|column| column.name == name);
        let places = self.plan.columns.iter().map(|column| place(&column.local.name)).collect();
        if let Some(keys) = RowKeys::new(&relation, &local) {
            self.relations.insert(relation_id(raw), (keys, places));
        }
        Ok(())
    }

    fn change(&mut self, raw: &Bytes, change: &Change<'_>) {
        let Some((keys, places)) = self.relations.get(&change.relation()) else { return };
        // A slice of a small message would keep its whole block of the spool in memory.
        let keep = |value: &[u8]| match value.len() < LARGE_BYTES {
            true => Bytes::copy_from_slice(value),
            false => {
                let loaded = self.loaded.iter().find(|loaded| loaded[..] == *value);
                loaded.cloned().unwrap_or_else(|| raw.slice_ref(value))
            }
        };
        let left = |tuple: &[Value<'_>]| -> Vec<ColumnValue> {
            let value = |place: &Option<usize>| match place.and_then(|place| tuple.get(place)) {
                Some(Value::Text(text)) => ColumnValue::Text(keep(text)),
                Some(Value::Binary(bytes)) => ColumnValue::Binary(keep(bytes)),
                Some(Value::Null) => ColumnValue::Null,
                Some(Value::Unchanged) | None => ColumnValue::Unchanged,
            };
            places.iter().map(value).collect()
        };
        let (old, new) = change.rows();
        let old = old.map(old_values);
        let (before, after) =
            (old.and_then(|old| keys.row(old)), new.and_then(|new| keys.row(new)));
        // Above the limit, only the requested row is kept.
        let is_kept = |row: &Digest| self.bytes <= KEPT_BYTES || *row == self.wanted;
        if let (Some(old), Some(row)) = (old, before.filter(is_kept)) {
            let content = self.rows.entry(row).or_default();
            if content.old.is_none() && matches!(change, Change::Update { .. }) {
                content.old = Some(left(old));
            }
            content.new = None;
        }
        if let (Some(new), Some(row)) = (new, after.filter(is_kept)) {
            let whole = old.map_or_else(|| new.clone(), |old| filled(new, old));
            self.rows.entry(row).or_default().new = Some(left(&whole));
        }
    }
}
