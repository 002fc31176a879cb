//! Appends transactions to a spool, either built from local messages or received from a peer frame by frame.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use tokio::sync::watch;

use super::durable::{SpoolPosition, SyncTracker};
use super::frame::{self, Builder, Frame, LARGE_BYTES};
use super::segment::{self, HEADER_BYTES, Index, Segment, SegmentHeader};
use super::{Header, SharedState, SpoolError, SyncFuture, Tail};

/// The only writer of a spool. It writes to the page cache; [`Writer::sync`] makes the data durable.
///
/// [`Writer::show`] makes all completed transactions visible atomically, with one write. A reader sees part of a large
/// transaction only on request. A failure discards everything that is not yet visible, and leaves the writer usable.
#[derive(Debug)]
pub struct Writer {
    shared: Arc<SharedState>,
    segment: Arc<Segment>,
    file: Arc<File>,
    /// The end of the data in the file; beyond the segment's published end while a transaction is open.
    written: u64,
    /// The file may contain zeros from `written` up to here.
    preallocated: u64,
    /// Frames that follow in the file and are not written yet.
    held: BytesMut,
    /// The end of the complete transactions, whether or not they are visible.
    complete_end: u64,
    tail: Tail,
    /// The tail that readers see.
    shown: Tail,
    open: Option<OpenTransaction>,
    builder: Builder,
    sender: watch::Sender<Lsn>,
    durable: Arc<SyncTracker>,
    /// Excludes other writers. The operating system releases the lock when the process exits.
    lock: File,
}

/// How many frames of the usual size are buffered for one write, unless they are made visible earlier.
const HELD_FRAMES: usize = 4;

/// How many zeros are written beyond the last frame. A sync that only overwrites blocks need not write the file's
/// metadata, which halves its cost.
const PREALLOCATED_BYTES_MAX: u64 = 256 << 10;
/// A segment below this size is not preallocated, and neither is a write of this size.
const SMALL_BYTES: u64 = 32 << 10;

/// The transaction that is being appended.
#[derive(Debug)]
struct OpenTransaction {
    header: Header,
    from: TransactionSource,
}

/// Whether a transaction is built from local messages or received as a peer's frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransactionSource {
    Messages,
    Peer,
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Recovery removes the zeros too.
        let _ = self.remove_zeros();
        // Closing is not enough, because a process that is being spawned holds a copy of the descriptor.
        let _ = self.lock.unlock();
    }
}

impl Writer {
    pub(super) fn new(
        shared: Arc<SharedState>,
        segment: Arc<Segment>,
        file: File,
        tail: Tail,
        sender: watch::Sender<Lsn>,
        durable: Arc<SyncTracker>,
        lock: File,
    ) -> Self {
        let end = segment.end();
        Self {
            shared,
            segment,
            file: Arc::new(file),
            written: end,
            preallocated: end,
            held: BytesMut::new(),
            complete_end: end,
            shown: tail.clone(),
            tail,
            open: None,
            builder: Builder::default(),
            sender,
            durable,
            lock,
        }
    }

    /// The end of the complete transactions, whether or not they are visible.
    pub fn tail(&self) -> Tail {
        self.tail.clone()
    }

    /// The commit LSN of the tail.
    pub fn tail_commit_lsn(&self) -> Lsn {
        self.tail.commit_lsn
    }

    /// Whether a transaction from a peer is partly received.
    pub fn is_receiving(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.from == TransactionSource::Peer)
    }

    /// Begins a transaction.
    ///
    /// # Errors
    /// [`SpoolError::OutOfOrder`] unless its commit LSN is after that of the tail; [`SpoolError::Misuse`] if another
    /// transaction is open, which stays open; [`SpoolError::DiskFull`], [`SpoolError::Io`] and [`SpoolError::Failed`].
    pub fn begin(&mut self, header: &Header) -> Result<(), SpoolError> {
        self.idle()?;
        self.follows(header.commit_lsn)?;
        self.rotate_if_full()?;
        self.builder.start(Some(header));
        self.open =
            Some(OpenTransaction { header: header.clone(), from: TransactionSource::Messages });
        Ok(())
    }

    /// Adds an unmodified logical replication message to the open transaction.
    ///
    /// # Errors
    /// [`SpoolError::Misuse`] when none is open; [`SpoolError::TooLarge`], [`SpoolError::DiskFull`] and
    /// [`SpoolError::Io`], after which none is open.
    pub fn message(&mut self, message: &[u8]) -> Result<(), SpoolError> {
        self.building()?;
        let full = self.builder.with(message.len()) > self.shared.config.frame_bytes as u64;
        let is_large = message.len() >= LARGE_BYTES;
        if (full && self.builder.messages() > 0) || (is_large && !self.builder.is_empty()) {
            self.flush(None)?;
            self.builder.start(None);
        }
        let (got, max) = (self.builder.with(message.len()), self.frame_bytes_max());
        if got > max {
            self.abort();
            return Err(SpoolError::TooLarge { got, max });
        }
        if is_large {
            return self.write_large(&[&frame::large_prefix(message), message]);
        }
        self.builder.message(message);
        Ok(())
    }

    /// Completes the open transaction, which ends before `end_lsn` in its origin's WAL. Readers see it after
    /// [`Writer::show`].
    ///
    /// # Errors
    /// [`SpoolError::Misuse`] when none is open; [`SpoolError::DiskFull`] and [`SpoolError::Io`], after which none is
    /// open and it can be restarted.
    pub fn commit(&mut self, end_lsn: Lsn) -> Result<(), SpoolError> {
        self.building()?;
        self.flush(Some(end_lsn))?;
        self.builder.clear();
        self.complete(end_lsn);
        Ok(())
    }

    /// Writes the complete transactions and makes them visible to readers.
    ///
    /// # Errors
    /// [`SpoolError::DiskFull`] and [`SpoolError::Io`]. The spool then ends with the last visible transaction, and the
    /// later ones can be appended again.
    pub fn show(&mut self) -> Result<(), SpoolError> {
        if self.complete_end == self.segment.end() {
            return Ok(());
        }
        assert!(
            self.tail.commit_lsn >= self.shown.commit_lsn,
            "the commit LSN that spool readers see must not move backward"
        );
        let is_all_held = self.written == self.segment.end() && self.end() == self.complete_end;
        let latest = (is_all_held && (self.held.len() as u64) < SMALL_BYTES)
            .then(|| Bytes::copy_from_slice(&self.held));
        self.write_held()?;
        self.segment.keep_latest(latest.unwrap_or_default());
        self.segment.publish(self.complete_end);
        self.segment.note(self.tail.commit_lsn, self.complete_end);
        self.shown.clone_from(&self.tail);
        self.sender.send_replace(self.tail.commit_lsn);
        self.shared.tail_ends(self.tail.end_lsn);
        Ok(())
    }

    /// Aborts the open transaction, if there is one.
    pub fn abort(&mut self) {
        self.open = None;
        self.builder.clear();
        if self.written > self.complete_end {
            self.held.clear();
            self.cut(self.complete_end);
        } else {
            let held = self.complete_end - self.written;
            self.held.truncate(usize::try_from(held).unwrap_or(usize::MAX));
        }
    }

    /// Advances the tail's end LSN and vector without a transaction, because the origin's WAL up to `lsn` had nothing
    /// to spool. A checkpoint that changes nothing is not written.
    ///
    /// # Errors
    /// [`SpoolError::Misuse`] while a transaction is open; [`SpoolError::DiskFull`], [`SpoolError::Io`] and
    /// [`SpoolError::Failed`].
    pub fn checkpoint(&mut self, lsn: Lsn, vector: &VersionVector) -> Result<(), SpoolError> {
        self.idle()?;
        let lsn = lsn.max(self.tail.end_lsn);
        if lsn == self.tail.end_lsn && *vector == self.tail.vector {
            return Ok(());
        }
        self.rotate_if_full()?;
        self.show()?;
        self.builder.checkpoint(lsn, vector);
        self.put_built()?;
        self.builder.clear();
        self.write_held()?;
        self.complete_end = self.end();
        self.segment.publish(self.complete_end);
        self.tail.end_lsn = lsn;
        self.tail.vector = vector.clone();
        self.shown.clone_from(&self.tail);
        Ok(())
    }

    /// Makes an empty spool start after `tail` instead of at zero. Its readers must already have everything up to
    /// there.
    ///
    /// # Errors
    /// [`SpoolError::Misuse`] when it holds or held a transaction or one is open; [`SpoolError::DiskFull`],
    /// [`SpoolError::Io`] and [`SpoolError::Failed`].
    pub fn start_at(&mut self, tail: &Tail) -> Result<(), SpoolError> {
        self.idle()?;
        if self.tail.commit_lsn != Lsn::ZERO {
            return Err(SpoolError::Misuse("cannot move the start of a spool that is not empty"));
        }
        let old = std::mem::replace(&mut self.tail, tail.clone());
        if let Err(error) = self.rotate() {
            self.tail = old;
            return Err(error);
        }
        self.shown.clone_from(&self.tail);
        self.sender.send_replace(tail.commit_lsn);
        self.shared.tail_ends(tail.end_lsn);
        let emptied = super::Spool { shared: self.shared.clone() };
        emptied.trim(tail.commit_lsn).map(|_| ())
    }

    /// Appends a peer's frame unmodified. Returns the commit LSN if that completes a transaction, which readers see
    /// after [`Writer::show`].
    ///
    /// # Errors
    /// These errors change nothing: [`SpoolError::FrameRefused`] unless the frame is valid, is not a checkpoint, and
    /// starts or continues a transaction; an error from `check`; [`SpoolError::OutOfOrder`]; [`SpoolError::Misuse`]
    /// within a transaction from [`Writer::begin`]; [`SpoolError::Failed`]. [`SpoolError::DiskFull`] and
    /// [`SpoolError::Io`] abort the transaction, which must be resent from its first frame.
    pub fn append_frame(
        &mut self,
        raw: &Bytes,
        check: impl FnOnce(&Frame) -> Result<(), SpoolError>,
    ) -> Result<Option<Lsn>, SpoolError> {
        self.durable.usable()?;
        if raw.len() as u64 > self.frame_bytes_max() {
            let what = format!("frame size of {} bytes exceeds frame_bytes_max", raw.len());
            return Err(SpoolError::FrameRefused(what));
        }
        let frame = Frame::parse(raw.clone())
            .map_err(|error| SpoolError::FrameRefused(error.to_string()))?;
        check(&frame)?;
        let refuse = |what: &str| Err(SpoolError::FrameRefused(what.to_owned()));
        if frame.checkpoint().is_some() {
            return refuse("unexpected checkpoint frame from a peer");
        }
        match (self.open.as_ref().map(|open| open.from), frame.header()) {
            (Some(TransactionSource::Messages), _) => {
                return Err(SpoolError::Misuse("has a local transaction open"));
            }
            (Some(TransactionSource::Peer), Some(_)) => {
                return refuse("the frame starts a transaction inside another transaction");
            }
            (None, None) => {
                return refuse("the frame continues a transaction that was not started");
            }
            (None, Some(header)) => {
                self.follows(header.commit_lsn)?;
                self.rotate_if_full()?;
                self.open = Some(OpenTransaction { header, from: TransactionSource::Peer });
            }
            (Some(TransactionSource::Peer), None) => {}
        }
        self.put(raw)?;
        Ok(frame.end_lsn().map(|end_lsn| self.complete(end_lsn)))
    }

    /// Waits until everything that was visible at the call is durable, and returns its end. The sync runs on a blocking
    /// thread, and the writer can continue meanwhile.
    ///
    /// # Errors
    /// [`SpoolError::Io`] and [`SpoolError::DiskFull`] if the disk failed. The durable state is then unknown, so every
    /// later write returns [`SpoolError::Failed`] until the spool is reopened.
    pub fn sync(&self) -> impl Future<Output = Result<Tail, SpoolError>> + Send + use<> {
        let tail = self.shown.clone();
        let (file, segment) = (self.file.clone(), self.segment.clone());
        let position = SpoolPosition { segment: segment.number, offset: segment.end() };
        assert!(
            position.offset <= self.written,
            "the durable position of a spool must not exceed its written position"
        );
        let durable = self.durable.clone();
        async move {
            if durable.covers(position)? {
                return Ok(tail);
            }
            let path = segment.path.clone();
            tokio::task::spawn_blocking(move || durable.sync(&file, &segment.path, position))
                .await
                .map_err(|stopped| SpoolError::io("sync", &path, io::Error::other(stopped)))??;
            Ok(tail)
        }
    }

    /// Like [`Writer::sync`], for a commit that waits. A sync that is [expected to be brief](SyncTracker::is_brief)
    /// blocks the calling thread, because waking another thread, and being woken by it, takes about as long.
    pub fn sync_urgently(&self) -> SyncFuture {
        let position = SpoolPosition { segment: self.segment.number, offset: self.segment.end() };
        if !self.durable.is_brief(position) {
            return Box::pin(self.sync());
        }
        let synced = self.durable.sync(&self.file, &self.segment.path, position);
        Box::pin(std::future::ready(synced.map(|()| self.shown.clone())))
    }

    fn frame_bytes_max(&self) -> u64 {
        self.shared.config.frame_bytes_max.min(u64::from(u32::MAX))
    }

    fn idle(&self) -> Result<(), SpoolError> {
        self.durable.usable()?;
        match self.open {
            Some(_) => Err(SpoolError::Misuse("has a transaction open already")),
            None => Ok(()),
        }
    }

    fn building(&self) -> Result<(), SpoolError> {
        match self.open.as_ref().map(|open| open.from) {
            Some(TransactionSource::Messages) => Ok(()),
            Some(TransactionSource::Peer) => {
                Err(SpoolError::Misuse("is receiving a transaction from a peer"))
            }
            None => Err(SpoolError::Misuse("has no transaction open")),
        }
    }

    fn follows(&self, commit_lsn: Lsn) -> Result<(), SpoolError> {
        let last = self.tail.commit_lsn;
        if commit_lsn > last {
            Ok(())
        } else {
            Err(SpoolError::OutOfOrder { last, got: commit_lsn })
        }
    }

    /// Appends the frame that was built.
    fn flush(&mut self, end_lsn: Option<Lsn>) -> Result<(), SpoolError> {
        self.builder.seal(end_lsn);
        self.put_built()
    }

    fn put_built(&mut self) -> Result<(), SpoolError> {
        let builder = std::mem::take(&mut self.builder);
        let put = self.put(builder.sealed());
        self.builder = builder;
        put
    }

    /// The offset of the next frame.
    fn end(&self) -> u64 {
        self.written + self.held.len() as u64
    }

    fn put(&mut self, frame: &[u8]) -> Result<(), SpoolError> {
        if frame.len() >= LARGE_BYTES {
            return self.write_large(&[frame]);
        }
        self.held.extend_from_slice(frame);
        if self.held.len() < self.held_bytes_max() { Ok(()) } else { self.write_held() }
    }

    /// Writes the parts of one frame without copying them. Readers learn of it with the next frame, so that they do not
    /// load it while the caller still holds it.
    fn write_large(&mut self, parts: &[&[u8]]) -> Result<(), SpoolError> {
        self.write_held()?;
        for part in parts {
            if let Err(source) = self.file.write_all_at(part, self.written) {
                self.roll_back();
                return Err(SpoolError::io("write", &self.segment.path, source));
            }
            self.written += part.len() as u64;
        }
        Ok(())
    }

    fn held_bytes_max(&self) -> usize {
        HELD_FRAMES * self.shared.config.frame_bytes
    }

    fn write_held(&mut self) -> Result<(), SpoolError> {
        match self.file.write_all_at(&self.held, self.written) {
            Ok(()) => {
                self.written = self.end();
                if (self.held.len() as u64) < SMALL_BYTES {
                    self.preallocate();
                }
                if self.held.capacity() > 2 * self.held_bytes_max() {
                    self.held = BytesMut::new();
                }
                self.held.clear();
                self.segment.wrote(self.written);
                if self.open.is_some() {
                    self.wake_readers();
                }
                Ok(())
            }
            Err(source) => {
                self.roll_back();
                Err(SpoolError::io("write", &self.segment.path, source))
            }
        }
    }

    /// Appends zeros if the previous ones are used up.
    fn preallocate(&mut self) {
        if self.written < self.preallocated.max(SMALL_BYTES) {
            return;
        }
        let room = self.shared.config.segment_bytes.saturating_sub(self.written);
        let bytes = room.min(self.written / 4).min(PREALLOCATED_BYTES_MAX);
        self.preallocated = self.written + bytes;
        // A full disk is reported by the write of a frame that does not fit.
        let _ = self.file.write_all_at(&vec![0; bytes as usize], self.written);
    }

    /// Truncates the file after its last frame. Returns whether it may have been longer.
    fn remove_zeros(&mut self) -> io::Result<bool> {
        let has_zeros = self.preallocated > self.written;
        if has_zeros {
            self.file.set_len(self.written)?;
            self.preallocated = self.written;
        }
        Ok(has_zeros)
    }

    /// Discards everything that is not yet visible.
    fn roll_back(&mut self) {
        self.open = None;
        self.builder.clear();
        self.held.clear();
        self.tail.clone_from(&self.shown);
        self.complete_end = self.segment.end();
        self.cut(self.complete_end);
    }

    /// Wakes the readers of the open transaction; the tail is unchanged.
    fn wake_readers(&self) {
        self.sender.send_modify(|_| {});
    }

    /// Truncates the file.
    fn cut(&mut self, end: u64) {
        (self.written, self.preallocated) = (end, end);
        self.segment.cut(end);
        self.wake_readers();
        if let Err(error) = self.file.set_len(end) {
            let file = self.segment.path.display();
            tracing::error!(%file, "could not truncate an incomplete transaction in the spool: {error}");
            self.durable.fail(&self.segment.path);
        }
    }

    fn complete(&mut self, end_lsn: Lsn) -> Lsn {
        if let Some(OpenTransaction { header, .. }) = self.open.take() {
            let Header { commit_lsn, vector, .. } = header;
            self.tail = Tail { commit_lsn, end_lsn, vector };
        }
        self.complete_end = self.end();
        self.tail.commit_lsn
    }

    fn rotate_if_full(&mut self) -> Result<(), SpoolError> {
        let end = self.end();
        if end < self.shared.config.segment_bytes || end <= HEADER_BYTES {
            return Ok(());
        }
        self.show()?;
        self.rotate()
    }

    /// Creates the next segment. The current one is synced first, which blocks the caller, but only briefly if the
    /// spool is synced often.
    fn rotate(&mut self) -> Result<(), SpoolError> {
        assert!(
            self.end() == self.segment.end(),
            "a spool segment must be fully published before it is sealed"
        );
        assert!(
            self.shared.segments().contains_key(&self.segment.number),
            "trimming must not remove the active spool segment"
        );
        let position = SpoolPosition { segment: self.segment.number, offset: self.written };
        let shorten = |writer: &mut Self| match writer.remove_zeros()? {
            true => writer.file.sync_data(),
            false => Ok(()),
        };
        if let Err(source) = shorten(self) {
            self.durable.fail(&self.segment.path);
            return Err(SpoolError::io("truncate", &self.segment.path, source));
        }
        self.durable.sync(&self.file, &self.segment.path, position)?;
        let header = SegmentHeader {
            id: self.shared.id,
            number: self.segment.number + 1,
            previous_bytes: self.written,
            before: self.tail.clone(),
        };
        let (path, file) = segment::create(&self.shared.dir, &header)?;
        let next = Arc::new(Segment::last(path, &header, HEADER_BYTES, Index::default()));
        self.shared.segments().insert(next.number, next.clone());
        self.segment.seal();
        (self.segment, self.file) = (next, Arc::new(file));
        (self.written, self.complete_end) = (HEADER_BYTES, HEADER_BYTES);
        self.preallocated = HEADER_BYTES;
        Ok(())
    }
}
