//! Reads the frames of an apply worker from the spool, with a bounded lookahead.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::prefetch::FramePosition;
use synapsedb_replica::this_node::progress::AppliedPositions;
use synapsedb_spool::{Frame, Reader};

/// The frames of one origin, in order.
pub(crate) struct FrameFeed {
    /// The frames that have been read ahead: the next frame, or several of the current transaction.
    lookahead: VecDeque<Frame>,
    reader: Reader,
    origin: NodeId,
    applied: AppliedPositions,
    /// The frame that was returned last.
    position: FramePosition,
}

impl FrameFeed {
    pub(crate) fn new(reader: Reader, origin: NodeId, applied: AppliedPositions) -> Self {
        Self { lookahead: VecDeque::new(), reader, origin, applied, position: (Lsn::ZERO, 0) }
    }

    /// Enables reading large transactions while they are still arriving; see [`Reader::read_open`].
    pub(super) fn read_open(&mut self, pause_max: Duration) {
        self.reader.read_open(pause_max);
    }

    /// Whether the transaction of the last returned frame is still arriving.
    pub(crate) fn is_open(&mut self) -> Result<bool> {
        // Frames are read ahead only if the current transaction is complete.
        Ok(self.lookahead.is_empty() && self.reader.is_open()?)
    }

    /// Waits until the current transaction is complete. Cancel safe.
    pub(crate) async fn whole(&mut self) -> Result<()> {
        Ok(self.reader.whole().await?)
    }

    /// Whether the next frame is available.
    pub(crate) fn has_next(&mut self) -> Result<bool> {
        if self.lookahead.is_empty() {
            self.lookahead.extend(self.reader.try_next()?);
        }
        Ok(!self.lookahead.is_empty())
    }

    /// All frames of the transaction whose `first` frame was returned last, without consuming the others. `None` if
    /// the transaction is still arriving or larger than `bytes_max`.
    pub(crate) fn peek_transaction(
        &mut self,
        first: &Frame,
        bytes_max: usize,
    ) -> Result<Option<Vec<Frame>>> {
        if self.is_open()? {
            return Ok(None);
        }
        let (mut frames, mut bytes, mut next) = (Vec::new(), 0, Some(first.clone()));
        while let Some(frame) = next {
            bytes += frame.message_slices().map(<[u8]>::len).sum::<usize>();
            if bytes > bytes_max {
                break;
            }
            let (is_last, index) = (frame.is_last(), frames.len());
            frames.push(frame);
            if is_last {
                return Ok(Some(frames));
            }
            if index == self.lookahead.len() {
                self.lookahead.extend(self.reader.try_next()?);
            }
            next = self.lookahead.get(index).cloned();
        }
        Ok(None)
    }

    /// The next frame; waits until there is one. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Frame> {
        let frame = match self.lookahead.pop_front() {
            Some(frame) => frame,
            None => self.reader.next().await?,
        };
        self.report(&frame);
        Ok(frame)
    }

    /// The next frame, if it is available.
    pub(crate) fn try_next(&mut self) -> Result<Option<Frame>> {
        self.has_next()?;
        Ok(self.lookahead.pop_front().inspect(|frame| self.report(frame)))
    }

    /// Reports the progress within a large transaction, for which votes may be waiting.
    fn report(&mut self, frame: &Frame) {
        if let Some(lsn) = frame.commit_lsn() {
            self.position = (lsn, 0);
        } else {
            self.position.1 += 1;
            self.applied.advance_partial(self.origin, self.position);
        }
    }
}
