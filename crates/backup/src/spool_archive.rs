//! Archives the transactions that the archiving node has received from its peers. Its WAL contains them only once they
//! are applied, so point-in-time recovery needs both archives.
//!
//! An object holds frames in the format of the spool. Its name specifies its first transaction, its last complete
//! transaction, the last transaction of which it has any frame, and the time of writing. A transaction that an archiver
//! left unfinished restarts in the next object. Orphans are omitted, and a transaction that can still become an orphan
//! is deferred.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_replication::databases::ArchiveHold;
use synapsedb_replication::{self as replication, Verdict};
use synapsedb_spool::{Frame, Piece, Reader, Spool, SpoolError};

use super::store::Store;
use super::wal;

/// The directory of the received transactions.
pub(crate) const RECEIVED: &str = "received";
/// The approximate uncompressed size of an object, which one frame can exceed.
const OBJECT_BYTES: u64 = 8 << 20;
/// The number of objects that are written before WAL archiving resumes.
const OBJECTS_AT_ONCE: usize = 8;

/// The commit times of one node can deviate from its commit order by this much.
pub const INVERSION_US: i64 = 1_000_000;

/// A node and one of its incarnations.
pub type NodeIncarnation = (NodeId, Incarnation);

/// The transactions of one incarnation in one database.
pub type StreamId = (DatabaseId, NodeIncarnation);

/// The directory of the transactions that an incarnation has received.
pub(crate) fn folder((node, incarnation): NodeIncarnation) -> String {
    format!("{RECEIVED}/{node}-{incarnation}")
}

/// An object, as described by its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    first: Lsn,
    written_ms: u64,
    complete: Lsn,
    /// The commit LSN of its last transaction.
    pub last: Lsn,
    name: String,
}

impl Object {
    fn parse(name: &str) -> Option<(StreamId, Self)> {
        let mut folders = name.rsplit('/');
        let mut numbers = folders.next()?.strip_suffix(".zst")?.split('-');
        let mut next = || u64::from_str_radix(numbers.next()?, 16).ok();
        let (first, complete, last, written_ms) =
            (Lsn(next()?), Lsn(next()?), Lsn(next()?), next()?);
        let (origin, database) = DatabaseId::split(folders.next()?);
        let (node, life) = origin.split_once('-')?;
        let life = (node.parse().ok()?, Incarnation(life.parse().ok()?));
        Some(((database, life), Self { first, written_ms, complete, last, name: name.to_owned() }))
    }

    /// Reads the object's frames.
    ///
    /// # Errors
    /// The object is missing or damaged.
    pub async fn frames(&self, store: &Store) -> Result<Vec<Frame>> {
        let mut bytes = Bytes::from(wal::unpacked(store, &self.name).await?);
        let mut frames = Vec::new();
        while let Some(prefix) = bytes.first_chunk::<4>() {
            let length = u32::from_le_bytes(*prefix) as usize + 4;
            if length > bytes.len() {
                bail!("{} is damaged: the object is truncated", self.name);
            }
            let frame = Frame::parse(bytes.split_to(length));
            frames.push(frame.with_context(|| format!("{} is damaged", self.name))?);
        }
        Ok(frames)
    }
}

/// The objects that an incarnation has archived for each stream, in order.
///
/// # Errors
/// The store does not respond.
pub async fn list(store: &Store, life: NodeIncarnation) -> Result<BTreeMap<StreamId, Vec<Object>>> {
    let mut found: BTreeMap<StreamId, Vec<Object>> = BTreeMap::new();
    for (name, _) in store.list(&folder(life)).await? {
        if let Some((origin, object)) = Object::parse(&name) {
            found.entry(origin).or_default().push(object);
        }
    }
    found.values_mut().for_each(|objects| objects.sort());
    Ok(found)
}

/// Reads the objects that were written after `since`, as far as a recovery to `until` needs them.
///
/// # Errors
/// An object is damaged or cannot be decrypted.
pub async fn check(
    store: &Store,
    source: NodeIncarnation,
    since: Timestamp,
    until: Option<Timestamp>,
) -> Result<()> {
    let since_ms = u64::try_from(since.unix_us() / 1000).unwrap_or(0);
    for (_, mut objects) in list(store, source).await? {
        objects.retain(|object| object.written_ms >= since_ms);
        for object in objects {
            let last = object.frames(store).await?.iter().rev().find_map(Frame::header);
            if last
                .zip(until)
                .is_some_and(|(last, until)| last.commit_time.us_since(until) > INVERSION_US)
            {
                break;
            }
        }
    }
    Ok(())
}

/// Archives what this node receives.
pub(super) struct Archive {
    folder: String,
    /// The last transaction of each stream that was archived earlier.
    known: BTreeMap<StreamId, Lsn>,
    cursors: BTreeMap<StreamId, SpoolCursor>,
    databases: ArchiveHold,
}

impl Archive {
    /// Resumes after the objects that the store already has for this incarnation.
    ///
    /// # Errors
    /// The store does not respond.
    pub(super) async fn new(
        store: &Store,
        life: NodeIncarnation,
        databases: ArchiveHold,
    ) -> Result<Self> {
        let complete = |objects: &Vec<Object>| objects.iter().map(|object| object.complete).max();
        let known = list(store, life).await?;
        let known = known.iter().filter_map(|(life, objects)| Some((*life, complete(objects)?)));
        Ok(Self {
            folder: folder(life),
            known: known.collect(),
            cursors: BTreeMap::new(),
            databases,
        })
    }

    /// Archives the transactions received since the last call.
    ///
    /// # Errors
    /// A write to the store fails, or a spool cannot be read.
    pub(super) async fn put_new(
        &mut self,
        store: &Store,
        main: &replication::Handle,
    ) -> Result<()> {
        let mut cursors = std::mem::take(&mut self.cursors);
        for replication in [main.clone()].into_iter().chain(self.databases.active()) {
            let database = replication.database_id();
            for (life, spool) in replication.received() {
                let (stream, tail) = ((database, life), *spool.tail_watch().borrow());
                let mut cursor =
                    match cursors.remove(&stream).filter(|cursor| cursor.spool.is_same(&spool)) {
                        Some(cursor) => cursor,
                        None => SpoolCursor::after(&spool, self.start_of(stream, &replication))?,
                    };
                let folder = database.qualify(&format!("{}/{}-{}", self.folder, life.0, life.1));
                match cursor.put_new(store, &folder, &replication).await {
                    Ok(is_complete) => {
                        self.known.insert(stream, cursor.complete);
                        self.cursors.insert(stream, cursor);
                        if is_complete {
                            self.databases.advance(database, life.0, tail);
                        }
                    }
                    // All nodes have applied the transactions that were trimmed from the spool.
                    Err(error) if matches!(error.downcast_ref(), Some(SpoolError::Gone { .. })) => {
                        self.known.remove(&stream);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// The transaction after which the archiving of a stream starts.
    fn start_of(&self, stream: StreamId, replication: &replication::Handle) -> Lsn {
        match (self.known.get(&stream), stream) {
            (Some(known), _) => *known,
            // Transactions applied earlier are in the WAL or in the base backup.
            (None, (DatabaseId::MAIN, (origin, _))) => replication.applied().durable().get(origin),
            // The database may have been resumed since the previous write.
            (None, _) => Lsn::ZERO,
        }
    }
}

/// The archiving position in one spool.
struct SpoolCursor {
    spool: Spool,
    reader: Reader,
    /// The first frame of a transaction that may still become an orphan.
    undecided: Option<Frame>,
    /// Whether the transaction that was read last is an orphan.
    is_orphan: bool,
    /// The transaction that was read last, and the last one that was read to its end.
    last: Lsn,
    complete: Lsn,
}

impl SpoolCursor {
    fn after(spool: &Spool, after: Lsn) -> Result<Self> {
        let reader = match spool.reader_after(after) {
            Err(SpoolError::Gone { first_available }) => spool.reader_after(first_available)?,
            reader => reader?,
        };
        let (spool, undecided) = (spool.clone(), None);
        Ok(Self { spool, reader, undecided, is_orphan: false, last: after, complete: after })
    }

    /// The next frame that can be archived now.
    async fn next(&mut self, replication: &replication::Handle) -> Result<Option<Piece>> {
        loop {
            let undecided = self.undecided.take().map(|frame| Ok(Piece::Frame(frame)));
            let next = undecided.or_else(|| self.reader.try_next_piece().transpose());
            let frame = match next.transpose()? {
                Some(Piece::Frame(frame)) => frame,
                Some(Piece::Large(_)) if self.is_orphan => continue,
                other => return Ok(other),
            };
            if let Some(lsn) = frame.commit_lsn() {
                let verdict = replication.verdict(&self.spool, lsn, &frame).await?;
                if verdict == Verdict::Wait {
                    self.undecided = Some(frame);
                    return Ok(None);
                }
                self.is_orphan = verdict == Verdict::Skip;
            }
            if !self.is_orphan {
                return Ok(Some(Piece::Frame(frame)));
            }
        }
    }

    /// Archives the new frames of the spool, and returns whether the end of the spool was reached.
    async fn put_new(
        &mut self,
        store: &Store,
        folder: &str,
        replication: &replication::Handle,
    ) -> Result<bool> {
        for _ in 0..OBJECTS_AT_ONCE {
            let (mut first, mut pieces, mut bytes) = (None, Vec::new(), 0);
            while bytes < OBJECT_BYTES
                && let Some(piece) = self.next(replication).await?
            {
                match &piece {
                    Piece::Frame(frame) => {
                        self.last = frame.commit_lsn().unwrap_or(self.last);
                        if frame.is_last() {
                            self.complete = self.last;
                        }
                        bytes += frame.raw.len() as u64;
                    }
                    Piece::Large(large) => bytes += large.unread_bytes(),
                }
                first.get_or_insert(self.last);
                pieces.push(piece);
            }
            let Some(first) = first else { return Ok(self.undecided.is_none()) };
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
            let (complete, last) = (self.complete.0, self.last.0);
            let name = format!("{folder}/{:016X}-{complete:016X}-{last:016X}-{now:X}.zst", first.0);
            store.put(&name, wal::packed(store, |out| write_pieces(pieces, out)).await?).await?;
        }
        Ok(false)
    }
}

/// Writes frames as the spool has them. Large ones are copied in parts.
fn write_pieces(pieces: Vec<Piece>, out: &mut dyn Write) -> io::Result<()> {
    for piece in pieces {
        match piece {
            Piece::Frame(frame) => out.write_all(&frame.raw)?,
            Piece::Large(mut large) => {
                while let Some(part) = large.next_part()? {
                    out.write_all(&part)?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_restarted_transaction_sorts_after_its_first_attempt() {
        let object = |first: u64, complete: u64, last: u64, written: u64| {
            let name = format!(
                "received/2-1/3-4/{first:016X}-{complete:016X}-{last:016X}-{written:X}.zst"
            );
            let (life, object) = Object::parse(&name).unwrap();
            assert_eq!(life, (DatabaseId::MAIN, (NodeId::new(3).unwrap(), Incarnation(4))));
            object
        };
        let mut objects = [object(9, 9, 12, 0x100), object(9, 7, 9, 0xff), object(1, 7, 9, 0xfe)];
        objects.sort();
        assert_eq!(
            objects.map(|object| (object.first.0, object.last.0)),
            [(1, 9), (9, 9), (9, 12)]
        );
        assert_eq!(Object::parse("received/2-1/3-4/other.txt"), None);
    }
}
