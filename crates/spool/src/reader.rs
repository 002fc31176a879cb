//! Reads the transactions of a spool in order from any position, verifying checksums on every read.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use synapsedb_core::lsn::Lsn;
use tokio::sync::watch;
use tokio::time::timeout;

use super::segment::{Frames, LargeFrame, ReadError, Segment};
use super::{Frame, SharedState, SpoolError};

/// Reads the frames of complete transactions, and optionally those of the open transaction ([`Reader::read_open`]). It
/// keeps its segment open, and is therefore unaffected by that segment's deletion.
#[derive(Debug)]
pub struct Reader {
    shared: Arc<SharedState>,
    tail: watch::Receiver<Lsn>,
    segment: Arc<Segment>,
    frames: Frames,
    /// The current or last transaction, or the position after which reading started.
    last: Lsn,
    place: ReadState,
    /// How long the open transaction may stall; `None` to read only complete transactions.
    pause_max: Option<Duration>,
    /// Whether the current transaction was not yet visible at the last check.
    open: bool,
    /// The segment's truncation count at the last check.
    cuts: u64,
    /// Whether the last attempt began at the end of the published frames.
    is_at_tail: bool,
}

/// A frame for a reader that does not need the contents of large ones.
#[derive(Debug)]
pub enum Piece {
    /// A frame that was read and verified.
    Frame(Frame),
    /// A frame that holds one large message.
    Large(LargeFrame),
}

/// A reader's position relative to transaction boundaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadState {
    /// Between two transactions.
    Between,
    /// In a transaction that is being returned.
    Inside,
    /// In a transaction that is skipped, because it is not after the requested position.
    Skipping,
}

impl Reader {
    pub(super) fn after(shared: Arc<SharedState>, lsn: Lsn) -> Result<Self, SpoolError> {
        let find = || {
            let segments = shared.segments();
            let found = segments.values().rev().find(|segment| segment.before <= lsn).cloned();
            drop(segments);
            found.ok_or_else(|| SpoolError::Gone { first_available: shared.first_available() })
        };
        let (segment, frames, cuts) = loop {
            let segment = find()?;
            let cuts = segment.cuts();
            match open(&shared, &segment, lsn) {
                // The segment was deleted after it was found, and the remaining ones may start too late.
                Err(SpoolError::Io { source, .. })
                    if source.kind() == io::ErrorKind::NotFound
                        && !shared.segments().contains_key(&segment.number) => {}
                opened => break (segment, opened?, cuts),
            }
        };
        let tail = shared.tail.clone();
        Ok(Self {
            shared,
            tail,
            segment,
            frames,
            last: lsn,
            place: ReadState::Between,
            pause_max: None,
            open: false,
            cuts,
            is_at_tail: false,
        })
    }

    /// Enables reading a large transaction while it is being written. Its last frame is returned only once the
    /// transaction is visible. Reading fails with [`SpoolError::Unfinished`] if the transaction is aborted or stalls
    /// for `pause_max`.
    pub fn read_open(&mut self, pause_max: Duration) {
        self.pause_max = Some(pause_max);
    }

    /// Whether the current transaction may still be aborted.
    ///
    /// # Errors
    /// [`SpoolError::Unfinished`] if it has been aborted.
    pub fn is_open(&mut self) -> Result<bool, SpoolError> {
        if self.open {
            self.look(self.segment.end())?;
        }
        Ok(self.open)
    }

    /// Waits until the current transaction is visible. Cancel safe.
    ///
    /// # Errors
    /// [`SpoolError::Unfinished`] if it was aborted or has stalled; [`SpoolError::Closed`] if the writer was dropped.
    pub async fn whole(&mut self) -> Result<(), SpoolError> {
        while self.is_open()? {
            if !self.grown().await? && self.is_open()? {
                return Err(SpoolError::Closed);
            }
        }
        Ok(())
    }

    /// Waits for the writer's next change. Returns false if the writer was dropped.
    async fn grown(&mut self) -> Result<bool, SpoolError> {
        let pause_max = self.pause_max.filter(|_| self.open);
        let Some(pause_max) = pause_max else { return Ok(self.tail.changed().await.is_ok()) };
        match timeout(pause_max, self.tail.changed()).await {
            Ok(changed) => Ok(changed.is_ok()),
            Err(_) => Err(SpoolError::Unfinished),
        }
    }

    /// The next frame; waits at the tail until a transaction is complete. Cancel safe.
    ///
    /// # Errors
    /// [`SpoolError::Corrupt`], and the same again on the next call; [`SpoolError::Gone`] when the next segment was
    /// deleted before this reader came to it; [`SpoolError::Closed`] when the writer is gone; [`SpoolError::Io`];
    /// [`SpoolError::Unfinished`], see [`Reader::read_open`].
    pub async fn next(&mut self) -> Result<Frame, SpoolError> {
        self.wait_for(Self::try_next).await
    }

    /// Like [`Reader::next`], without loading a large frame.
    ///
    /// # Errors
    /// As for [`Reader::next`].
    pub async fn next_piece(&mut self) -> Result<Piece, SpoolError> {
        self.wait_for(Self::try_next_piece).await
    }

    async fn wait_for<T>(
        &mut self,
        attempt: fn(&mut Self) -> Result<Option<T>, SpoolError>,
    ) -> Result<T, SpoolError> {
        loop {
            // The notification is cleared before the read, so a concurrent write is either read or ends the wait.
            self.tail.borrow_and_update();
            let closed = self.tail.has_changed().is_err();
            if let Some(next) = attempt(self)? {
                return Ok(next);
            }
            if closed || !self.grown().await? {
                // The writer may have published its last transaction after the read and before it was dropped.
                return attempt(self)?.ok_or(SpoolError::Closed);
            }
        }
    }

    /// The next frame, if one is available.
    ///
    /// # Errors
    /// As for [`Reader::next`], except [`SpoolError::Closed`].
    pub fn try_next(&mut self) -> Result<Option<Frame>, SpoolError> {
        Ok(match self.advance(true)? {
            Some(Piece::Frame(frame)) => Some(frame),
            Some(Piece::Large(_)) | None => None,
        })
    }

    /// Like [`Reader::try_next`], without loading a large frame.
    ///
    /// # Errors
    /// As for [`Reader::try_next`].
    pub fn try_next_piece(&mut self) -> Result<Option<Piece>, SpoolError> {
        self.advance(false)
    }

    fn advance(&mut self, loads_large: bool) -> Result<Option<Piece>, SpoolError> {
        loop {
            let sealed = self.segment.is_sealed();
            let offset = self.frames.offset();
            let end = self.segment.end();
            self.look(end)?;
            if std::mem::replace(&mut self.is_at_tail, offset == end)
                && let Some(latest) = self.segment.latest_at(offset).filter(|_| offset < end)
            {
                self.frames.use_block(latest);
            }
            let limit = match self.pause_max {
                Some(_) => end.max(self.segment.written()),
                None => end,
            };
            let is_inside = self.place == ReadState::Inside;
            if (self.place == ReadState::Skipping || (is_inside && !loads_large))
                && let Some(bytes) = self.frames.peek_large(limit)
                && self.segment.cuts() == self.cuts
            {
                let large = self.frames.large_frame(bytes);
                self.frames.skip(bytes);
                self.open = offset >= end;
                if is_inside {
                    return Ok(Some(Piece::Large(large)));
                }
                continue;
            }
            let next = self.frames.peek(limit);
            if self.segment.cuts() != self.cuts {
                // The frame may have been truncated during the read.
                continue;
            }
            match next {
                Ok(Some(frame)) => {
                    let open = offset >= end;
                    if open && (frame.is_last() || frame.checkpoint().is_some()) {
                        return Ok(None);
                    }
                    self.frames.pass(&frame);
                    self.open = open;
                    if self.step(&frame, offset)? {
                        return Ok(Some(Piece::Frame(frame)));
                    }
                }
                Ok(None) if sealed => self.next_segment()?,
                Ok(None) => return Ok(None),
                Err(ReadError::Frame(what)) => return Err(self.corrupt(offset, what)),
                Err(ReadError::Io(source)) if source.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(self.corrupt(offset, "unexpected end of file"));
                }
                Err(ReadError::Io(source)) => {
                    return Err(SpoolError::io("read", &self.segment.path, source));
                }
            }
        }
    }

    /// Checks whether the open transaction was completed or aborted. The segment's `end` must be read first.
    fn look(&mut self, end: u64) -> Result<(), SpoolError> {
        let cuts = self.segment.cuts();
        if self.open {
            if cuts != self.cuts {
                return Err(SpoolError::Unfinished);
            }
            // Nothing was truncated since the transaction started, so the visible transaction is the same one.
            self.open = self.frames.offset() >= end;
        }
        if cuts != self.cuts {
            self.frames.forget_block();
            self.cuts = cuts;
        }
        Ok(())
    }

    /// Advances the state past a frame. Returns whether the caller should receive the frame.
    fn step(&mut self, frame: &Frame, offset: u64) -> Result<bool, SpoolError> {
        if frame.checkpoint().is_some() && self.place == ReadState::Between {
            return Ok(false);
        }
        if frame.is_first() != (self.place == ReadState::Between) {
            return Err(self.corrupt(offset, "a frame is out of sequence"));
        }
        if let Some(commit_lsn) = frame.commit_lsn() {
            self.place =
                if commit_lsn > self.last { ReadState::Inside } else { ReadState::Skipping };
            self.last = self.last.max(commit_lsn);
        }
        let wanted = self.place == ReadState::Inside;
        if frame.is_last() {
            self.place = ReadState::Between;
        }
        Ok(wanted)
    }

    fn next_segment(&mut self) -> Result<(), SpoolError> {
        if self.place != ReadState::Between {
            let end = self.frames.offset();
            return Err(self.corrupt(end, "the segment ends within a transaction"));
        }
        let next = self.shared.segments().get(&(self.segment.number + 1)).cloned();
        let gone = || SpoolError::Gone { first_available: self.shared.first_available() };
        let next = next.ok_or_else(gone)?;
        let cuts = next.cuts();
        let frames = match open(&self.shared, &next, Lsn::ZERO) {
            Err(SpoolError::Io { source, .. })
                if source.kind() == io::ErrorKind::NotFound
                    && !self.shared.segments().contains_key(&next.number) =>
            {
                return Err(gone());
            }
            opened => opened?,
        };
        if next.before > self.last {
            return Err(SpoolError::corrupt(
                &next.path,
                0,
                "transactions before this segment are missing",
            ));
        }
        (self.segment, self.frames, self.cuts) = (next, frames, cuts);
        Ok(())
    }

    fn corrupt(&self, offset: u64, what: impl std::fmt::Display) -> SpoolError {
        SpoolError::corrupt(&self.segment.path, offset, what)
    }
}

fn open(shared: &SharedState, segment: &Segment, after: Lsn) -> Result<Frames, SpoolError> {
    let file = File::open(&segment.path);
    let file = file.map_err(|source| SpoolError::io("open", &segment.path, source))?;
    Ok(Frames::new(Arc::new(file), segment.start(after), shared.config.frame_bytes_max))
}
