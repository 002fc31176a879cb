//! Reads the frames of an apply worker from the spool, with one frame of lookahead.

use std::time::Duration;

use anyhow::Result;

use crate::spool::{Frame, Reader};

/// The frames of one origin, in order.
pub(super) struct FrameFeed {
    /// It was read to see whether there is one.
    seen: Option<Frame>,
    reader: Reader,
}

impl FrameFeed {
    /// Follows a spool.
    pub(super) fn new(reader: Reader) -> Self {
        Self { seen: None, reader }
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
        match self.seen.take() {
            Some(frame) => Ok(frame),
            None => Ok(self.reader.next().await?),
        }
    }

    /// The next frame if it is there.
    pub(super) fn try_next(&mut self) -> Result<Option<Frame>> {
        match self.seen.take() {
            Some(frame) => Ok(Some(frame)),
            None => Ok(self.reader.try_next()?),
        }
    }
}
