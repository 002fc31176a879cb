//! Tracks how far the replication stream has been read, and records that position in checkpoint frames.

use std::time::Duration;

use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_spool::{SpoolError, Tail, Writer};
use tokio::time::Instant;

/// How often the position of an idle stream is recorded, so that the slot can follow the WAL.
const IDLE_CHECKPOINT: Duration = Duration::from_secs(10);

/// How often a version vector that has advanced only through applied transactions is recorded.
const VECTOR_CHECKPOINT: Duration = Duration::from_secs(1);

/// A position in the local WAL, with the version vector at that position.
pub(super) struct StreamPosition {
    lsn: Lsn,
    vector: VersionVector,
    last_checkpoint: Instant,
}

impl StreamPosition {
    pub(super) fn new(lsn: Lsn, vector: VersionVector) -> Self {
        Self { lsn, vector, last_checkpoint: Instant::now() }
    }

    /// All WAL before this position has been read from the stream.
    pub(super) fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// The remote transactions that were applied before this position.
    pub(super) fn vector(&self) -> &VersionVector {
        &self.vector
    }

    pub(super) fn advance(&mut self, lsn: Lsn) {
        self.lsn = self.lsn.max(lsn);
    }

    /// Records that the stream contained the applied transaction `lsn` of `origin`.
    pub(super) fn applied(&mut self, origin: NodeId, lsn: Lsn) {
        self.vector.advance(origin, lsn);
    }

    /// Whether a periodic checkpoint is due for a spool that ends at `tail`. While the database `is_idle`, the
    /// next probe carries the vector.
    pub(super) fn is_checkpoint_due(&self, tail: &Tail, is_idle: bool) -> bool {
        let elapsed = self.last_checkpoint.elapsed();
        (!is_idle && tail.vector != self.vector && elapsed >= VECTOR_CHECKPOINT)
            || elapsed >= IDLE_CHECKPOINT
    }

    /// Writes a checkpoint frame if the spool ends before this position. Returns whether a frame was written.
    pub(super) fn checkpoint(&mut self, writer: &mut Writer) -> Result<bool, SpoolError> {
        if self.lsn <= writer.tail().end_lsn {
            return Ok(false);
        }
        writer.checkpoint(self.lsn, &self.vector)?;
        self.last_checkpoint = Instant::now();
        Ok(true)
    }
}
