//! A segment file of a spool: its name, its header, and the reading of its frames.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;

use super::frame::{self, Frame, FrameError};
use super::{SpoolError, SpoolId, Tail};

/// The size of the header, which precedes the frames.
pub(super) const HEADER_BYTES: u64 = 256;
/// The read-ahead size.
const BLOCK_BYTES: u64 = 256 * 1024;
/// The minimum distance between index entries. An apply worker that resolves a conflict starts reading at the preceding
/// entry, so up to this much is read and verified needlessly.
const NOTE_BYTES: u64 = 32 * 1024;
const MAGIC: &[u8; 8] = b"SYNSPOOL";
const FORMAT: u32 = 1;
const SUFFIX: &str = ".seg";

/// The header of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) id: SpoolId,
    /// Segments are numbered without gaps.
    pub(super) number: u64,
    /// The size of the previous segment. Any other size indicates corruption.
    pub(super) previous_bytes: u64,
    /// The end of the spool when the segment was created. All its transactions are later.
    pub(super) before: Tail,
}

impl SegmentHeader {
    fn encode(&self) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES as usize);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(FORMAT);
        bytes.put_slice(self.id.cluster.as_bytes());
        bytes.put_u16_le(self.id.origin.get());
        bytes.put_u32_le(self.id.incarnation.0);
        bytes.put_u64_le(self.number);
        bytes.put_u64_le(self.previous_bytes);
        bytes.put_u64_le(self.before.commit_lsn.0);
        bytes.put_u64_le(self.before.end_lsn.0);
        frame::write_vector(&mut bytes, &self.before.vector);
        bytes.resize(HEADER_BYTES as usize - 4, 0);
        let checksum = crc32c::crc32c(&bytes);
        bytes.put_u32_le(checksum);
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let (content, mut checksum) = bytes.split_at(HEADER_BYTES as usize - 4);
        if !content.starts_with(MAGIC) {
            return Err("the file is not a spool segment");
        }
        if crc32c::crc32c(content) != checksum.get_u32_le() {
            return Err("checksum mismatch in the segment header");
        }
        let mut rest = &content[MAGIC.len()..];
        if rest.get_u32_le() != FORMAT {
            return Err("unsupported segment format version");
        }
        let cluster = uuid::Uuid::from_u128(rest.get_u128());
        let origin =
            NodeId::new(rest.get_u16_le()).ok_or("invalid origin node ID in the segment header")?;
        let incarnation = Incarnation(rest.get_u32_le());
        let (number, previous_bytes) = (rest.get_u64_le(), rest.get_u64_le());
        let (commit_lsn, end_lsn) = (Lsn(rest.get_u64_le()), Lsn(rest.get_u64_le()));
        let (vector, _) =
            frame::read_vector(rest, 0).ok_or("invalid version vector in the segment header")?;
        let before = Tail { commit_lsn, end_lsn, vector };
        let id = SpoolId { cluster, origin, incarnation };
        Ok(Self { id, number, previous_bytes, before })
    }
}

/// A sparse index of transaction ends, so that a reader need not start at the beginning of the segment.
#[derive(Debug, Default)]
pub(super) struct Index(Vec<(Lsn, u64)>);

impl Index {
    /// Records that the transaction with `commit_lsn` ends at `end`, if that is far enough from the last entry.
    pub(super) fn note(&mut self, commit_lsn: Lsn, end: u64) {
        let last = self.0.last().map_or(HEADER_BYTES, |&(_, end)| end);
        if end >= last + NOTE_BYTES {
            self.0.push((commit_lsn, end));
        }
    }

    /// An offset shortly before the first transaction after `lsn`.
    fn start(&self, lsn: Lsn) -> u64 {
        let later = self.0.partition_point(|&(commit_lsn, _)| commit_lsn <= lsn);
        self.0[..later].last().map_or(HEADER_BYTES, |&(_, end)| end)
    }
}

/// A segment that writer and readers share.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// The last transaction before this segment.
    pub(super) before: Lsn,
    /// The end of the complete transactions and checkpoints. The writer may be changing the data after it.
    end: AtomicU64,
    /// The end of the complete frames. Those after the visible end may still be truncated.
    written: AtomicU64,
    /// The number of truncations so far.
    cuts: AtomicU64,
    sealed: AtomicBool,
    /// Empty for a segment that an earlier process completed.
    index: Mutex<Index>,
    /// The offset and a copy of the frames that were published last, if they are few.
    latest: Mutex<(u64, Bytes)>,
}

impl Segment {
    /// A segment that an earlier process completed.
    pub(super) fn sealed(path: PathBuf, header: &SegmentHeader, end: u64) -> Self {
        let segment = Self::last(path, header, end, Index::default());
        segment.seal();
        segment
    }

    /// The segment that is written to.
    pub(super) fn last(path: PathBuf, header: &SegmentHeader, end: u64, index: Index) -> Self {
        Self {
            number: header.number,
            path,
            before: header.before.commit_lsn,
            end: AtomicU64::new(end),
            written: AtomicU64::new(end),
            cuts: AtomicU64::new(0),
            sealed: AtomicBool::new(false),
            index: Mutex::new(index),
            latest: Mutex::default(),
        }
    }

    /// Records where a transaction ends.
    pub(super) fn note(&self, commit_lsn: Lsn, end: u64) {
        self.index.lock().note(commit_lsn, end);
    }

    /// An offset shortly before the first transaction after `lsn`.
    pub(super) fn start(&self, lsn: Lsn) -> u64 {
        self.index.lock().start(lsn)
    }

    pub(super) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// Makes the frames before `end` visible to readers. Only the writer calls this.
    pub(super) fn publish(&self, end: u64) {
        assert!(end >= self.end(), "the published end of a spool segment must not move backward");
        assert!(end <= self.written(), "spool frames must be written before they are published");
        self.end.store(end, Ordering::Release);
    }

    /// Keeps the frames that are published next, so that the readers waiting for them need not read the file.
    pub(super) fn keep_latest(&self, frames: Bytes) {
        *self.latest.lock() = (self.end(), frames);
    }

    /// The retained frames, if they start at `offset`.
    pub(super) fn latest_at(&self, offset: u64) -> Option<Bytes> {
        let latest = self.latest.lock();
        (latest.0 == offset).then(|| latest.1.clone())
    }

    /// The end of the complete frames, whether or not they are visible.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Records the end of the complete frames.
    pub(super) fn wrote(&self, written: u64) {
        self.written.store(written, Ordering::Release);
    }

    /// Announces a truncation at `written`. This must precede the change of the file, so that a reader of the truncated
    /// frames detects it through [`Segment::cuts`].
    pub(super) fn cut(&self, written: u64) {
        assert!(written >= self.end(), "published spool frames must not be truncated");
        self.wrote(written);
        self.cuts.fetch_add(1, Ordering::SeqCst);
    }

    /// The number of truncations so far.
    pub(super) fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::SeqCst)
    }

    /// Marks the segment as complete. Its successor must already be listed.
    pub(super) fn seal(&self) {
        self.sealed.store(true, Ordering::Release);
        self.keep_latest(Bytes::new());
    }

    /// If this returns true, a later call of [`Segment::end`] returns the final end.
    pub(super) fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::Acquire)
    }
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}{SUFFIX}"))
}

/// The number in a segment's file name.
pub(super) fn number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// Creates a segment atomically: after a crash, it either has a complete header or does not exist.
pub(super) fn create(dir: &Path, header: &SegmentHeader) -> Result<(PathBuf, File), SpoolError> {
    let path = path(dir, header.number);
    let unfinished = path.with_extension("tmp");
    let make = || -> io::Result<File> {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(true).open(&unfinished)?;
        file.write_all_at(&header.encode(), 0)?;
        file.sync_data()?;
        fs::rename(&unfinished, &path)?;
        File::open(dir)?.sync_all()?;
        Ok(file)
    };
    match make() {
        Ok(file) => Ok((path, file)),
        Err(source) => {
            // The partial file is harmless, and is removed only to free its space.
            let _ = fs::remove_file(&unfinished);
            let _ = fs::remove_file(&path);
            Err(SpoolError::io("create", &path, source))
        }
    }
}

/// Reads a segment's header.
pub(super) fn read_header(path: &Path, file: &File) -> Result<SegmentHeader, SpoolError> {
    let mut bytes = [0; HEADER_BYTES as usize];
    file.read_exact_at(&mut bytes, 0).map_err(|source| match source.kind() {
        io::ErrorKind::UnexpectedEof => {
            SpoolError::corrupt(path, 0, "the segment header is truncated")
        }
        _ => SpoolError::io("read", path, source),
    })?;
    SegmentHeader::decode(&bytes).map_err(|what| SpoolError::corrupt(path, 0, what))
}

/// Why no frame could be read.
#[derive(Debug)]
pub(super) enum ReadError {
    Io(io::Error),
    Frame(FrameError),
}

/// Reads the frames of one segment in order, in large blocks.
#[derive(Debug)]
pub(super) struct Frames {
    file: Arc<File>,
    /// Where the next frame begins.
    offset: u64,
    /// Bytes of the file from `offset` on that were read ahead.
    block: Bytes,
    frame_bytes_max: u64,
}

/// A frame that is too large to be loaded just for forwarding. The receiver verifies its checksum.
#[derive(Debug)]
pub struct LargeFrame {
    file: Arc<File>,
    unread: Range<u64>,
}

impl LargeFrame {
    /// How many bytes [`LargeFrame::next_part`] has yet to return.
    pub fn unread_bytes(&self) -> u64 {
        self.unread.end - self.unread.start
    }

    /// The next bytes of the frame; `None` at its end.
    ///
    /// # Errors
    /// The file cannot be read, or the frame's transaction was aborted.
    pub fn next_part(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut part = vec![0; self.unread_bytes().min(BLOCK_BYTES) as usize];
        self.file.read_exact_at(&mut part, self.unread.start)?;
        self.unread.start += part.len() as u64;
        Ok(Some(part).filter(|part| !part.is_empty()))
    }
}

impl Frames {
    /// Reads from `offset` on, where a frame must begin.
    pub(super) fn new(file: Arc<File>, offset: u64, frame_bytes_max: u64) -> Self {
        Self { file, offset, block: Bytes::new(), frame_bytes_max }
    }

    /// Where the next frame begins.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// The next frame before `end`; `None` at the end. An error leaves the position unchanged.
    pub(super) fn next(&mut self, end: u64) -> Result<Option<Frame>, ReadError> {
        let next = self.peek(end)?;
        if let Some(frame) = &next {
            self.pass(frame);
        }
        Ok(next)
    }

    /// Moves past the next frame.
    pub(super) fn pass(&mut self, frame: &Frame) {
        self.skip(frame.raw.len() as u64);
    }

    /// Moves past this many bytes.
    pub(super) fn skip(&mut self, bytes: u64) {
        self.offset += bytes;
        match bytes < self.block.len() as u64 {
            true => self.block.advance(bytes as usize),
            // An empty slice would keep the block in memory.
            false => self.forget_block(),
        }
    }

    /// The size of the next frame before `end`, if it is [large](frame::large_bytes). It is neither read nor verified.
    pub(super) fn peek_large(&mut self, end: u64) -> Option<u64> {
        let left = end.saturating_sub(self.offset);
        if left < frame::LARGE_BYTES as u64 {
            return None;
        }
        if self.block.len() < frame::BODY {
            self.fill(left, frame::BODY as u64).ok()?;
        }
        frame::large_bytes(&self.block).filter(|bytes| *bytes <= left.min(self.frame_bytes_max))
    }

    /// The frame of this size at the current position, to be read in parts.
    pub(super) fn large_frame(&self, bytes: u64) -> LargeFrame {
        LargeFrame { file: self.file.clone(), unread: self.offset..self.offset + bytes }
    }

    /// Uses these bytes, which start at the current offset, instead of reading them.
    pub(super) fn use_block(&mut self, block: Bytes) {
        self.block = block;
    }

    /// Discards the read-ahead data, which may have been truncated.
    pub(super) fn forget_block(&mut self) {
        self.block = Bytes::new();
    }

    /// The next frame before `end`, without consuming it; `None` at the end.
    pub(super) fn peek(&mut self, end: u64) -> Result<Option<Frame>, ReadError> {
        let left = end.saturating_sub(self.offset);
        if left == 0 {
            return Ok(None);
        }
        let too_long = |expected| ReadError::Frame(FrameError::Length { expected, got: left });
        if self.block.len() < frame::LENGTH_BYTES {
            self.fill(left, frame::LENGTH_BYTES as u64)?;
        }
        let whole = frame::whole_bytes(&self.block).ok_or(too_long(frame::LENGTH_BYTES as u64))?;
        if whole > left || whole > self.frame_bytes_max {
            return Err(too_long(whole));
        }
        if (self.block.len() as u64) < whole {
            self.fill(left, whole)?;
        }
        let raw = self.block.slice(..whole as usize);
        Frame::parse(raw).map(Some).map_err(ReadError::Frame)
    }

    /// Fills the block with at least `need` of the `left` bytes, and reads ahead if possible.
    fn fill(&mut self, left: u64, need: u64) -> Result<(), ReadError> {
        let target = left.min(need.max(BLOCK_BYTES)) as usize;
        let have = self.block.len();
        let mut block = BytesMut::zeroed(target);
        block[..have].copy_from_slice(&self.block);
        self.file
            .read_exact_at(&mut block[have..], self.offset + have as u64)
            .map_err(ReadError::Io)?;
        self.block = block.freeze();
        Ok(())
    }
}
