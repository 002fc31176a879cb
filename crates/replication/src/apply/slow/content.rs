//! What transactions left of rows, as the spools have them.

use std::collections::HashMap;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use synapsedb_core::change::{Change, Tuple, Value};
use synapsedb_core::history::Digest;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::pgoutput::{self, Message};

use super::row::filled;
use super::{Settled, Trouble};
use crate::apply::lane::{Lane, Stop};
use crate::apply::plan::Plan;
use crate::recent::keys::{LocalKeys, RowKeys};
use crate::recent::{old_values, relation_id};
use crate::spool::{LARGE_BYTES, Spool, SpoolError};

/// The bytes of rows that are kept of what was read for the open transaction: a large one is read once, and not for
/// each of its rows. What is beyond is read again.
const KEPT_BYTES: usize = 64 << 20;

/// A value as a transaction left it.
#[derive(Clone, Debug)]
pub(super) enum Left {
    Null,
    Text(Bytes),
    /// A large one, in binary form.
    Binary(Bytes),
    /// It was not told, since it was not changed.
    Untold,
}

/// A row before and after a write, in the order of the plan; `None` where there is none.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    pub(super) old: Option<Vec<Left>>,
    pub(super) new: Option<Vec<Left>>,
}

/// The row as the stream would have it.
pub(super) fn tuple(row: &[Left]) -> Tuple<'_> {
    row.iter().map(Left::value).collect()
}

impl Left {
    fn value(&self) -> Value<'_> {
        match self {
            Self::Null => Value::Null,
            Self::Text(text) => Value::Text(text),
            Self::Binary(bytes) => Value::Binary(bytes),
            Self::Untold => Value::Unchanged,
        }
    }
}

/// What was read for the open transaction.
#[derive(Default)]
pub(super) struct Contents {
    read: HashMap<(RowVersion, usize), HashMap<Digest, Content>>,
    bytes: usize,
    /// Large values that are already in memory. An equal value from a spool refers to them instead of its message.
    pub(super) loaded: Vec<Bytes>,
}

impl Contents {
    fn keep(&mut self, of: (RowVersion, usize), rows: HashMap<Digest, Content>, bytes: usize) {
        if self.bytes + bytes <= KEPT_BYTES {
            self.bytes += bytes;
            self.read.insert(of, rows);
        }
    }
}

impl Lane<'_> {
    /// Lets the session send the large values of a row without copying them.
    pub(super) fn share_row(&mut self, row: &[Left]) {
        for value in row {
            if let Left::Text(bytes) | Left::Binary(bytes) = value {
                self.session.share(bytes);
            }
        }
    }

    /// What a remembered write left of a row.
    pub(super) fn content(
        &mut self,
        plan: usize,
        row: Digest,
        version: RowVersion,
    ) -> Settled<Content> {
        let of = (version, plan);
        if let Some(rows) = self.slow.contents.read.get(&of) {
            return Ok(rows.get(&row).cloned().unwrap_or_default());
        }
        // A life that has ended may have written it.
        let ended = self.recent.spools.ended().into_iter();
        let ended = ended.filter(|((origin, _), _)| *origin == version.origin);
        let current = self.recent.spools.get(version.origin).map(|(_, spool)| spool);
        for spool in current.into_iter().chain(ended.map(|(_, spool)| spool)) {
            let loaded = self.slow.contents.loaded.clone();
            let mut reading = ContentReading::new(&self.plans[plan], row, loaded);
            if reading.read(&spool, version).map_err(Trouble::from)? {
                let ContentReading { mut rows, wanted, bytes, .. } = reading;
                let content = rows.get(&wanted).cloned().unwrap_or_default();
                if bytes > KEPT_BYTES {
                    rows.clear();
                }
                self.slow.contents.keep(of, rows, bytes);
                return Ok(content);
            }
        }
        Err(Trouble::Stop(Stop::Broken(anyhow!(
            "transaction {} of node {} is not in the spool, though it is remembered",
            version.lsn,
            version.origin
        ))))
    }
}

/// A transaction that is read for what it did to the rows of one table.
struct ContentReading<'p> {
    plan: &'p Plan,
    /// By relation of the stream: its keys, and where the plan's columns stand.
    relations: HashMap<u32, (RowKeys, Vec<Option<usize>>)>,
    rows: HashMap<Digest, Content>,
    /// The row that is asked for.
    wanted: Digest,
    /// What the rows take.
    bytes: usize,
    /// See [`Contents::loaded`].
    loaded: Vec<Bytes>,
}

impl<'p> ContentReading<'p> {
    fn new(plan: &'p Plan, wanted: Digest, loaded: Vec<Bytes>) -> Self {
        Self { plan, relations: HashMap::new(), rows: HashMap::new(), wanted, bytes: 0, loaded }
    }

    /// Reads a transaction; answers whether the spool holds it.
    fn read(&mut self, spool: &Spool, version: RowVersion) -> anyhow::Result<bool> {
        let mut reader = match spool.reader_after(Lsn(version.lsn.0.saturating_sub(1))) {
            Err(SpoolError::Gone { .. }) => return Ok(false),
            reader => reader?,
        };
        while let Some(frame) = reader.try_next()? {
            let is_other = |header: &crate::spool::Header| {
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
                let decoded = pgoutput::decode(raw).context("decode a spooled message")?;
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
        let decoded = pgoutput::decode(raw).context("decode a spooled relation")?;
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
        let left = |tuple: &[Value<'_>]| -> Vec<Left> {
            let value = |place: &Option<usize>| match place.and_then(|place| tuple.get(place)) {
                Some(Value::Text(text)) => Left::Text(keep(text)),
                Some(Value::Binary(bytes)) => Left::Binary(keep(bytes)),
                Some(Value::Null) => Left::Null,
                Some(Value::Unchanged) | None => Left::Untold,
            };
            places.iter().map(value).collect()
        };
        let (old, new) = change.rows();
        let old = old.map(old_values);
        let (before, after) =
            (old.and_then(|old| keys.row(old)), new.and_then(|new| keys.row(new)));
        // Beyond the bound only the row that is asked for is kept.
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
