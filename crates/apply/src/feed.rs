//! Reads the frames of an apply worker from the spool, with one frame of lookahead.

use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::this_node::progress::{AppliedPositions, FramePosition};
use synapsedb_spool::{Frame, Reader};

/// The frames of one origin, in order.
pub(super) struct FrameFeed {
    /// It was read to see whether there is one.
    seen: Option<Frame>,
    reader: Reader,
    origin: NodeId,
    applied: AppliedPositions,
    /// The frame that was returned last.
    position: FramePosition,
}

impl FrameFeed {
    /// Follows a spool.
    pub(super) fn new(reader: Reader, origin: NodeId, applied: AppliedPositions) -> Self {
        Self { seen: None, reader, origin, applied, position: (Lsn::ZERO, 0) }
    }

    /// Large transactions are read while they still come, see [`Reader::read_open`].
    pub(super) fn read_open(&mut self, pause_max: Duration) {
        self.reader.read_open(pause_max);
    }

    /// Whether the transaction of the frame that was handed out last still comes.
    pub(super) fn is_open(&mut self) -> Result<bool> {
        // One before a frame that was looked at has come.
        Ok(self.seen.is_none() && self.reader.is_open()?)
    }

    /// Waits until it is here as a whole. Cancel safe.
    pub(super) async fn whole(&mut self) -> Result<()> {
        Ok(self.reader.whole().await?)
    }

    /// Whether the next frame is there.
    pub(super) fn has_next(&mut self) -> Result<bool> {
        if self.seen.is_none() {
            self.seen = self.reader.try_next()?;
        }
        Ok(self.seen.is_some())
    }

    /// The next frame; waits until there is one. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Frame> {
        let frame = match self.seen.take() {
            Some(frame) => frame,
            None => self.reader.next().await?,
        };
        self.report(&frame);
        Ok(frame)
    }

    /// The next frame if it is there.
    pub(super) fn try_next(&mut self) -> Result<Option<Frame>> {
        self.has_next()?;
        Ok(self.seen.take().inspect(|frame| self.report(frame)))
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
