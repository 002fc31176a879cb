//! The WAL archive. Each object holds a range of WAL as it was written, and is named after its start and end.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use synapsedb_cluster::postgres::copy::segment_name;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_replication::wal_scanner::{WalScanner, WalSummary};

use super::encryption::{EncryptingWriter, decrypt};
use super::record::NodeCopy;
use super::store::Store;

/// The directory of a cluster's WAL archive.
pub(crate) const WAL: &str = "wal";
/// The number of objects that are fetched concurrently.
const FETCHED: usize = 4;
/// The compression level. It compresses much faster than a server writes WAL.
const LEVEL: i32 = 1;

/// An archived range of the WAL of one incarnation of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub(crate) name: String,
    /// The WAL position at which the piece starts.
    pub start: Lsn,
    /// The WAL position at which the piece ends.
    pub end: Lsn,
    /// The piece's size in the backup store.
    pub stored_bytes: u64,
}

/// The directory of an incarnation's WAL.
pub(crate) fn life(node: NodeId, incarnation: Incarnation) -> String {
    format!("{WAL}/{node}-{incarnation}")
}

fn name(timeline: u32, start: Lsn, end: Lsn) -> String {
    format!("{timeline:08X}-{:016X}-{:016X}.zst", start.0, end.0)
}

/// Parses the start and end of a piece from its name.
pub(super) fn range(name: &str) -> Option<(Lsn, Lsn)> {
    let mut numbers = name.rsplit('/').next()?.strip_suffix(".zst")?.split('-').skip(1);
    let mut next = || Some(Lsn(u64::from_str_radix(numbers.next()?, 16).ok()?));
    Some((next()?, next()?))
}

/// Writes a piece.
pub(super) async fn put(
    store: &Store,
    life: &str,
    timeline: u32,
    start: Lsn,
    bytes: Vec<u8>,
) -> Result<Lsn> {
    let end = Lsn(start.0 + bytes.len() as u64);
    let packed = packed(store, move |out| out.write_all(&bytes)).await?;
    store.put(&format!("{life}/{}", name(timeline, start, end)), packed).await?;
    Ok(end)
}

/// Compresses what `write` writes, and encrypts it where the store has a key.
pub(super) async fn packed(
    store: &Store,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Result<Vec<u8>> {
    let key = store.key().clone();
    let packed = tokio::task::spawn_blocking(move || {
        let mut encoder = zstd::Encoder::new(EncryptingWriter::new(Vec::new(), &key)?, LEVEL)?;
        encoder.include_checksum(true)?;
        write(&mut encoder)?;
        encoder.finish()?.finish()
    });
    packed.await.context("compression was interrupted")?.context("could not compress WAL")
}

/// Reads an object from the store, and reverses [`packed`].
pub(super) async fn unpacked(store: &Store, name: &str) -> Result<Vec<u8>> {
    let object = store.get(name).await?;
    let object = object.with_context(|| format!("{name} no longer exists"))?;
    let key = store.key().clone();
    let unpacked =
        tokio::task::spawn_blocking(move || zstd::decode_all(decrypt(&object[..], &key)?));
    let bytes = unpacked.await.context("decompression was interrupted")?;
    bytes.with_context(|| format!("could not read {name}"))
}

/// The archived WAL of an incarnation, in order.
pub(crate) async fn pieces(
    store: &Store,
    node: NodeId,
    incarnation: Incarnation,
) -> Result<Vec<Piece>> {
    let piece = |(name, meta): (String, object_store::ObjectMeta)| {
        let (start, end) = range(&name)?;
        Some(Piece { name, start, end, stored_bytes: meta.size })
    };
    let listed = store.list(&life(node, incarnation)).await?;
    let mut pieces: Vec<_> = listed.into_iter().filter_map(piece).collect();
    pieces.sort_by_key(|piece| (piece.start, piece.end));
    Ok(pieces)
}

/// The pieces that contain contiguous WAL starting at `from`, and the position at which that WAL ends.
fn without_gap(pieces: &[Piece], from: Lsn) -> (Vec<Piece>, Lsn) {
    let (mut through, mut held) = (from, Vec::new());
    for piece in pieces.iter().filter(|piece| piece.end > from) {
        if piece.start > through {
            break;
        }
        // An archiver that was killed may have restarted the same piece.
        if piece.end > through {
            through = piece.end;
            held.push(piece.clone());
        }
    }
    (held, through)
}

/// The contiguous WAL from the start of a node copy.
pub struct ContiguousWal {
    /// The objects, in order.
    pub pieces: Vec<Piece>,
    /// The position at which they end.
    pub end: Lsn,
    /// The position at which the archive resumes, if a gap follows.
    pub resumes_at: Option<Lsn>,
}

impl ContiguousWal {
    /// Selects from all the archived WAL of the source node. Fails if the copy cannot be restored.
    pub(crate) fn select(all: &[Piece], copy: &NodeCopy) -> Result<Self> {
        let (pieces, end) = without_gap(all, segment_of(copy.start_lsn, copy.segment_bytes));
        ensure!(
            end >= copy.point_lsn,
            "the archived WAL of node {} ends at {end}, but the backup requires WAL up to {}",
            copy.node,
            copy.point_lsn
        );
        let resumes_at = all.iter().map(|piece| piece.start).find(|start| *start > end);
        Ok(Self { pieces, end, resumes_at })
    }
}

/// Lists the contiguous WAL from the start of a node copy.
///
/// # Errors
/// The WAL does not reach the end of the backup.
pub async fn of_copy(store: &Store, copy: &NodeCopy) -> Result<ContiguousWal> {
    ContiguousWal::select(&pieces(store, copy.node, copy.incarnation).await?, copy)
}

/// Reads and validates the WAL of a copy. After each object, `proceed` decides whether to continue.
///
/// # Errors
/// An object is missing or damaged, or cannot be decrypted.
pub async fn scan(
    store: &Store,
    copy: &NodeCopy,
    pieces: &[Piece],
    proceed: impl FnMut(&WalSummary) -> bool,
) -> Result<WalSummary> {
    let scanner = WalScanner::at_backup(copy.start_lsn, copy.segment_bytes);
    read(store, pieces, scanner, |_, _| Ok(()), proceed).await
}

/// The time of the last commit in contiguous WAL. Reads only as much of its end as necessary.
///
/// # Errors
/// As [`scan`].
pub async fn last_commit(
    store: &Store,
    copy: &NodeCopy,
    pieces: &[Piece],
) -> Result<Option<Timestamp>> {
    let mut count = 1;
    while count < pieces.len() {
        let tail = &pieces[pieces.len() - count..];
        let scanner = WalScanner::after(tail[0].start, copy.segment_bytes);
        let summary = read(store, tail, scanner, |_, _| Ok(()), |_| true).await?;
        if summary.last_commit.is_some() {
            return Ok(summary.last_commit);
        }
        count *= 2;
    }
    Ok(scan(store, copy, pieces, |_| true).await?.last_commit)
}

/// The start of the segment that contains a position. A server reads its WAL from there.
pub(crate) fn segment_of(lsn: Lsn, segment_bytes: u64) -> Lsn {
    Lsn(lsn.0 - lsn.0 % segment_bytes)
}

/// Writes the WAL of a copy as the segments of `pg_wal`. Tablespaces that it creates become in-place tablespaces.
///
/// # Errors
/// As [`scan`], or a segment cannot be written.
pub async fn lay_out(
    store: &Store,
    copy: &NodeCopy,
    pieces: &[Piece],
    pg_wal: &Path,
) -> Result<()> {
    let (pg_wal, timeline, segment_bytes) = (pg_wal.to_owned(), copy.timeline, copy.segment_bytes);
    let write =
        move |start: Lsn, bytes: &[u8]| write_at(&pg_wal, timeline, segment_bytes, start, bytes);
    let scanner = WalScanner::at_backup(copy.start_lsn, segment_bytes);
    let summary = read(store, pieces, scanner, write.clone(), |_| true).await?;
    summary.tablespace_patches.into_iter().try_for_each(|(lsn, byte)| write(lsn, &[byte]))
}

/// Passes each object to the scanner and then to `consume`, on a blocking thread.
async fn read(
    store: &Store,
    pieces: &[Piece],
    mut scanner: WalScanner,
    consume: impl Fn(Lsn, &[u8]) -> Result<()> + Clone + Send + 'static,
    mut proceed: impl FnMut(&WalSummary) -> bool,
) -> Result<WalSummary> {
    let mut fetched = fetch(store, pieces);
    while let Some((piece, bytes)) = fetched.try_next().await? {
        let consume = consume.clone();
        let scanned = tokio::task::spawn_blocking(move || {
            scanner
                .feed(piece.start, &bytes)
                .with_context(|| format!("{} is damaged", piece.name))?;
            consume(piece.start, &bytes).map(|()| scanner)
        });
        scanner = scanned.await.context("reading WAL was interrupted")??;
        if !proceed(&scanner.summary) {
            break;
        }
    }
    Ok(scanner.summary)
}

pub(super) fn fetch<'a>(
    store: &'a Store,
    pieces: &'a [Piece],
) -> BoxStream<'a, Result<(Piece, Vec<u8>)>> {
    let fetched = pieces.iter().cloned().map(move |piece| async move {
        let bytes = unpacked(store, &piece.name).await?;
        ensure!(
            piece.start.0 + bytes.len() as u64 == piece.end.0,
            "{} is damaged: unexpected length of {} bytes",
            piece.name,
            bytes.len()
        );
        Ok((piece, bytes))
    });
    futures_util::stream::iter(fetched).buffered(FETCHED).boxed()
}

fn write_at(
    pg_wal: &Path,
    timeline: u32,
    segment_bytes: u64,
    mut start: Lsn,
    mut bytes: &[u8],
) -> Result<()> {
    while !bytes.is_empty() {
        let (number, offset) = (start.0 / segment_bytes, start.0 % segment_bytes);
        let length = usize::try_from(segment_bytes - offset)?.min(bytes.len());
        let path = pg_wal.join(segment_name(timeline, number, segment_bytes));
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        let written = file.and_then(|file| {
            // Every segment has the full size, however much of it was written.
            file.set_len(segment_bytes)?;
            file.write_all_at(&bytes[..length], offset)
        });
        written.with_context(|| format!("could not write {}", path.display()))?;
        start = Lsn(start.0 + length as u64);
        bytes = &bytes[length..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn piece(start: u64, end: u64) -> Piece {
        let name = name(1, Lsn(start), Lsn(end));
        assert_eq!(range(&format!("wal/1-1/{name}")), Some((Lsn(start), Lsn(end))));
        Piece { name, start: Lsn(start), end: Lsn(end), stored_bytes: 1 }
    }

    #[test]
    fn replayable_wal_ends_at_the_first_gap() {
        let pieces = [piece(0, 10), piece(10, 20), piece(10, 25), piece(25, 30), piece(31, 40)];
        let (held, through) = without_gap(&pieces, Lsn(12));
        assert_eq!(through, Lsn(30));
        assert_eq!(held, [pieces[1].clone(), pieces[2].clone(), pieces[3].clone()]);
        assert_eq!(without_gap(&pieces, Lsn(50)), (Vec::new(), Lsn(50)));
        assert_eq!(without_gap(&pieces[3..], Lsn(5)), (Vec::new(), Lsn(5)));
    }

    #[test]
    fn archived_wal_is_written_into_full_size_segment_files() {
        let dir = tempfile::tempdir().unwrap();
        let segment = 1 << 20;
        write_at(dir.path(), 3, segment, Lsn(0x1_001f_fffe), b"abcd").unwrap();
        let read = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        let (one, two) = (read("000000030000000100000001"), read("000000030000000100000002"));
        assert_eq!((one.len(), two.len()), (1 << 20, 1 << 20));
        assert_eq!((&one[one.len() - 2..], &two[..3]), (&b"ab"[..], &b"cd\0"[..]));
    }
}
