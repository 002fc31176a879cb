//! The WAL archive. Each object holds a range of WAL as it was written, and is named after its start and end.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _};
use synapsedb_cluster::postgres::copy::segment_name;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use time::OffsetDateTime;

use super::encryption::{DecryptingReader, EncryptingWriter};
use super::record::Record;
use super::store::Store;

/// The folder of the WAL of a cluster.
pub(crate) const WAL: &str = "wal";
/// How many pieces are fetched at once.
const FETCHED: usize = 4;
/// Much faster than a server writes.
const LEVEL: i32 = 1;

/// A piece of the WAL of one life of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub(crate) name: String,
    /// The WAL position at which it starts.
    pub start: Lsn,
    /// The WAL position at which it ends.
    pub end: Lsn,
    /// When it was archived.
    pub archived_at: OffsetDateTime,
    /// Its size in the backup store.
    pub stored_bytes: u64,
}

/// The folder of the WAL of a life.
pub(crate) fn life(node: NodeId, incarnation: Incarnation) -> String {
    format!("{WAL}/{node}-{incarnation}")
}

fn name(timeline: u32, start: Lsn, end: Lsn) -> String {
    format!("{timeline:08X}-{:016X}-{:016X}.zst", start.0, end.0)
}

/// From where to where a piece goes, by its name.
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
        write(&mut encoder)?;
        encoder.finish()?.finish()
    });
    packed.await.context("compression was interrupted")?.context("could not compress WAL")
}

/// What [`packed`] was given, from the store.
pub(super) async fn unpacked(store: &Store, name: &str) -> Result<Vec<u8>> {
    let object = store.get(name).await?;
    let object = object.with_context(|| format!("{name} no longer exists"))?;
    let key = store.key().clone();
    let unpacked = tokio::task::spawn_blocking(move || {
        zstd::decode_all(DecryptingReader::new(&object[..], &key)?)
    });
    let bytes = unpacked.await.context("decompression was interrupted")?;
    bytes.with_context(|| format!("could not read {name}"))
}

/// What is archived of a life, in order.
pub(crate) async fn pieces(
    store: &Store,
    node: NodeId,
    incarnation: Incarnation,
) -> Result<Vec<Piece>> {
    let piece = |(name, meta): (String, object_store::ObjectMeta)| {
        let (start, end) = range(&name)?;
        let at = OffsetDateTime::from_unix_timestamp_nanos(
            i128::from(meta.last_modified.timestamp_micros()) * 1000,
        );
        Some(Piece { name, start, end, archived_at: at.ok()?, stored_bytes: meta.size })
    };
    let listed = store.list(&life(node, incarnation)).await?;
    let mut pieces: Vec<_> = listed.into_iter().filter_map(piece).collect();
    pieces.sort_by_key(|piece| (piece.start, piece.end));
    Ok(pieces)
}

/// Those that hold the WAL from `from` on without a gap, and up to where that is.
fn without_gap(pieces: &[Piece], from: Lsn) -> (Vec<Piece>, Lsn) {
    let (mut through, mut held) = (from, Vec::new());
    for piece in pieces.iter().filter(|piece| piece.end > from) {
        if piece.start > through {
            break;
        }
        // An archiver that was killed may have begun the same piece again.
        if piece.end > through {
            through = piece.end;
            held.push(piece.clone());
        }
    }
    (held, through)
}

/// The WAL since the beginning of a backup, without a gap, and up to where that is.
///
/// # Errors
/// It does not reach the end of the backup, which cannot be restored then.
pub async fn of_backup(store: &Store, record: &Record) -> Result<(Vec<Piece>, Lsn)> {
    let start = segment_of(record.start_lsn, record.segment_bytes);
    let all = pieces(store, record.node, record.incarnation).await?;
    let (pieces, through) = without_gap(&all, start);
    ensure!(
        through >= record.point_lsn,
        "the archived WAL of backup {} ends at {through}, but a restore requires WAL up to {}",
        record.id,
        record.point_lsn
    );
    Ok((pieces, through))
}

/// The beginning of the segment with a position: a server reads its WAL from there.
pub(crate) fn segment_of(lsn: Lsn, segment_bytes: u64) -> Lsn {
    Lsn(lsn.0 - lsn.0 % segment_bytes)
}

/// Lays pieces out as the files of a server's `pg_wal`.
///
/// # Errors
/// One is not there, is damaged, or cannot be written.
pub async fn lay_out(
    store: &Store,
    pieces: &[Piece],
    timeline: u32,
    segment_bytes: u64,
    pg_wal: &Path,
) -> Result<()> {
    let fetched = pieces.iter().cloned().map(|piece| async move {
        let bytes = unpacked(store, &piece.name).await?;
        if piece.start.0 + bytes.len() as u64 != piece.end.0 {
            bail!("{} is damaged: unexpected length of {} bytes", piece.name, bytes.len());
        }
        anyhow::Ok((piece.start, bytes))
    });
    let mut fetched = futures_util::stream::iter(fetched).buffered(FETCHED);
    while let Some((start, bytes)) = fetched.try_next().await? {
        let pg_wal = pg_wal.to_owned();
        let written = tokio::task::spawn_blocking(move || {
            write_at(&pg_wal, timeline, segment_bytes, start, &bytes)
        });
        written.await.context("writing WAL was interrupted")??;
    }
    Ok(())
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
            // A segment is as long as all others, whatever of it was written.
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
        Piece {
            name,
            start: Lsn(start),
            end: Lsn(end),
            archived_at: OffsetDateTime::UNIX_EPOCH,
            stored_bytes: 1,
        }
    }

    #[test]
    fn a_gap_ends_what_can_be_replayed() {
        let pieces = [piece(0, 10), piece(10, 20), piece(10, 25), piece(25, 30), piece(31, 40)];
        let (held, through) = without_gap(&pieces, Lsn(12));
        assert_eq!(through, Lsn(30));
        assert_eq!(held, [pieces[1].clone(), pieces[2].clone(), pieces[3].clone()]);
        assert_eq!(without_gap(&pieces, Lsn(50)), (Vec::new(), Lsn(50)));
        assert_eq!(without_gap(&pieces[3..], Lsn(5)), (Vec::new(), Lsn(5)));
    }

    #[test]
    fn pieces_become_segments() {
        let dir = tempfile::tempdir().unwrap();
        let segment = 1 << 20;
        write_at(dir.path(), 3, segment, Lsn(0x1_001f_fffe), b"abcd").unwrap();
        let read = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        let (one, two) = (read("000000030000000100000001"), read("000000030000000100000002"));
        assert_eq!((one.len(), two.len()), (1 << 20, 1 << 20));
        assert_eq!((&one[one.len() - 2..], &two[..3]), (&b"ab"[..], &b"cd\0"[..]));
    }
}
