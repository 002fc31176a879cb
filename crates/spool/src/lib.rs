//! The spool: all transactions of one incarnation of one origin, on disk, in the origin's commit order.
//!
//! **Runs on:** every node, once for each origin. One [`Writer`] appends; any number of [`Reader`]s follow it.
//!
//! **Invariant:** a reader receives a gapless sequence of complete transactions, exactly as they were appended. A crash
//! at any byte loses at most the data that was not [synced](Writer::sync). Corruption is reported as an error and never
//! returned as data.
//!
//! A spool is a directory of segments, which are consecutively numbered files of checksummed [frames](Frame). A
//! transaction never spans segments, so a transaction larger than [`Config::segment_bytes`] produces a larger segment.
//! A segment is synced before its successor is created. Only the last segment can therefore end in a torn frame, which
//! [`open`] truncates. The file `durable` in the same directory records how far the last segment was synced: missing or
//! invalid data before that position is corruption rather than a torn write. While it is open, the last segment may end
//! in preallocated zeros.

mod background_sync;
mod copy;
mod durable;
mod frame;
mod reader;
mod recovery;
mod segment;
mod spools;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use tokio::sync::watch;

pub use background_sync::{SyncFuture, synced};
pub use copy::copy;
pub use frame::{Frame, FrameError, Header, LARGE_BYTES};
pub use reader::{Piece, Reader};
pub use recovery::open;
pub use spools::{Spools, list_incarnations};
pub use writer::Writer;

use segment::Segment;

/// The limits of a spool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// A segment that has reached this size is followed by a new one.
    pub segment_bytes: u64,
    /// A larger transaction is split into frames of about this size.
    pub frame_bytes: usize,
    /// The total size of one origin's segments above which [`Spool::enforce_limit`] may delete the oldest.
    pub bytes_max: u64,
    /// A single frame, and so a single message, is never larger than this.
    pub frame_bytes_max: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            frame_bytes: 64 << 10,
            bytes_max: 10 << 30,
            frame_bytes_max: 1 << 30,
        }
    }
}

/// Identifies the origin of a spool's transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpoolId {
    /// The cluster.
    pub cluster: uuid::Uuid,
    /// The node that committed them.
    pub origin: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
}

impl fmt::Display for SpoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, origin, incarnation } = self;
        write!(f, "origin {origin} in incarnation {incarnation} of cluster {cluster}")
    }
}

/// Where a spool ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// The commit LSN of the last complete transaction.
    pub commit_lsn: Lsn,
    /// The end LSN of that transaction, or of a later checkpoint: the origin's WAL before it is not needed.
    pub end_lsn: Lsn,
    /// The positions that the origin had seen at the last transaction or checkpoint.
    pub vector: VersionVector,
}

/// An error of a spool operation.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// A file could not be read or written.
    #[error(
        "could not {action} {}: {source}; the spool still ends with its last complete transaction",
        file.display()
    )]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        file: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The disk is full. The open transaction was aborted, and can be restarted when there is space.
    #[error(
        "no space left for {}: the spool write was rolled back and nothing else is lost; free disk space",
        file.display()
    )]
    DiskFull {
        /// The file that could not grow.
        file: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The data is corrupt, and is not served.
    #[error(
        "the spool file {} is corrupt at byte {offset}: {what}. The rest of the file is not used; the node must \
         fetch these transactions from another peer, or be re-seeded",
        file.display()
    )]
    Corrupt {
        /// The file.
        file: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// The directory holds another spool.
    #[error("{} belongs to {found}, not {expected}; nothing was changed. Check the data directory", file.display())]
    OtherSpool {
        /// A file in it.
        file: PathBuf,
        /// The expected identity.
        expected: SpoolId,
        /// The actual identity.
        found: SpoolId,
    },
    /// Another process or task has the spool open for writing.
    #[error("the spool {} is in use by another writer; stop the other agent first", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The requested transactions have been trimmed.
    #[error(
        "the transactions up to {first_available} are no longer retained: the node that needs them must be re-seeded"
    )]
    Gone {
        /// The earliest position from which reading can start.
        first_available: Lsn,
    },
    /// Transactions must come in the order of their commit LSNs.
    #[error(
        "transaction {got} does not follow the spool's last transaction {last}; nothing was written"
    )]
    OutOfOrder {
        /// The last commit LSN.
        last: Lsn,
        /// The rejected commit LSN.
        got: Lsn,
    },
    /// A frame from a peer that cannot be appended.
    #[error("could not append a received frame: {0}; nothing was written")]
    FrameRefused(String),
    /// A message exceeds the maximum frame size. The transaction was aborted.
    #[error(
        "a message of {got} bytes exceeds the limit of {max} bytes; its transaction is not replicated until \
         replication.spool.frame_bytes_max is raised on all nodes"
    )]
    TooLarge {
        /// Bytes of the frame with the message.
        got: u64,
        /// The limit.
        max: u64,
    },
    /// The call is invalid in the writer's state; nothing has changed.
    #[error("the spool writer {0}")]
    Misuse(&'static str),
    /// The state on disk is unknown after an earlier failure, so the spool must be reopened.
    #[error("cannot write to the spool after an earlier I/O error on {}; the spool must be reopened", file.display())]
    Failed {
        /// The file on which it failed.
        file: PathBuf,
    },
    /// The writer was dropped, and everything has been read.
    #[error("the spool was closed")]
    Closed,
    /// See [`Reader::read_open`].
    #[error("a partially spooled transaction was rolled back or stalled while it was being read")]
    Unfinished,
}

impl SpoolError {
    /// An `action` on a file in the directory of a spool has failed.
    pub fn io(action: &'static str, file: &Path, source: io::Error) -> Self {
        let file = file.to_owned();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::DiskFull { file, source }
            }
            _ => Self::Io { action, file, source },
        }
    }

    fn corrupt(file: &Path, offset: u64, what: impl fmt::Display) -> Self {
        Self::Corrupt { file: file.to_owned(), offset, what: what.to_string() }
    }
}

/// A handle for reading and trimming a spool. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Spool {
    shared: Arc<SharedState>,
}

/// The state that the writer and the readers of a spool share.
#[derive(Debug)]
struct SharedState {
    dir: PathBuf,
    id: SpoolId,
    config: Config,
    /// The segments by number. There is always at least one, and the numbers have no gaps.
    segments: Mutex<BTreeMap<u64, Arc<Segment>>>,
    tail: watch::Receiver<Lsn>,
    /// The end of the last visible transaction in its origin's WAL.
    tail_end: AtomicU64,
}

impl SharedState {
    /// Publishes the end position. Must be called after the tail is updated, so that a reader of the end position finds
    /// the transaction that ends there.
    fn tail_ends(&self, end_lsn: Lsn) {
        self.tail_end.store(end_lsn.0, Ordering::Release);
    }

    fn segments(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Segment>>> {
        self.segments.lock()
    }

    /// The earliest position from which reading can start.
    fn first_available(&self) -> Lsn {
        self.segments().values().next().map(|oldest| oldest.before).unwrap_or_default()
    }
}

impl Spool {
    /// The origin of the transactions.
    pub fn id(&self) -> SpoolId {
        self.shared.id
    }

    /// A reader of all transactions whose commit LSN is after `lsn`. If there is none yet it waits for them.
    ///
    /// # Errors
    /// [`SpoolError::Gone`] when some of them were deleted; [`SpoolError::Io`].
    pub fn reader_after(&self, lsn: Lsn) -> Result<Reader, SpoolError> {
        Reader::after(self.shared.clone(), lsn)
    }

    /// Like [`Spool::reader_after`], but includes the transaction at `lsn`.
    pub fn reader_from(&self, lsn: Lsn) -> Result<Reader, SpoolError> {
        self.reader_after(Lsn(lsn.0.saturating_sub(1)))
    }

    /// Deletes every segment that has only transactions with commit LSNs up to `through`, except the last segment.
    /// Returns the bytes freed. Readers that still need one of them end with [`SpoolError::Gone`].
    ///
    /// # Errors
    /// [`SpoolError::Io`] when a file cannot be deleted; it and all later ones are kept.
    pub fn trim(&self, through: Lsn) -> Result<u64, SpoolError> {
        let mut freed = 0;
        self.delete_oldest(|_, next| next.before <= through, |bytes| freed += bytes)?;
        Ok(freed)
    }

    /// Deletes the oldest segments, except the last one, while their total size exceeds [`Config::bytes_max`], but no
    /// transaction after `through`. Returns the last deleted commit LSN, if any. A node that has not applied it must be
    /// reseeded.
    ///
    /// # Errors
    /// [`SpoolError::Io`] when a file cannot be deleted; it and all later ones are kept.
    pub fn enforce_limit(&self, through: Lsn) -> Result<Option<Lsn>, SpoolError> {
        let mut gone = None;
        let bytes_max = self.shared.config.bytes_max;
        self.delete_oldest(
            |bytes, next| {
                let over = bytes > bytes_max && next.before <= through;
                gone = if over { Some(next.before) } else { gone };
                over
            },
            |_| {},
        )?;
        Ok(gone)
    }

    /// The commit LSN of the last transaction before `lsn`. That transaction itself may already have been deleted.
    ///
    /// # Errors
    /// [`SpoolError::Gone`] when later transactions were deleted too; [`SpoolError::Io`] and [`SpoolError::Corrupt`].
    pub fn commit_before(&self, lsn: Lsn) -> Result<Lsn, SpoolError> {
        let begins = self.shared.segments().values().rev().map(|segment| segment.before).find(
            // Zero marks the start of the spool, which precedes every position.
            |before| *before < lsn || *before == Lsn::ZERO,
        );
        let gone = || SpoolError::Gone { first_available: self.first_available() };
        let mut last = begins.ok_or_else(gone)?;
        let mut reader = self.reader_after(last)?;
        while let Some(frame) = reader.try_next()? {
            match frame.commit_lsn() {
                Some(commit_lsn) if commit_lsn < lsn => last = commit_lsn,
                Some(_) => break,
                None => {}
            }
        }
        Ok(last)
    }

    /// Whether both handles refer to the same open instance of a spool.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// The total size of the segments in bytes.
    pub fn bytes(&self) -> u64 {
        self.shared.segments().values().map(|segment| segment.end()).sum()
    }

    /// The earliest position from which reading can start.
    pub fn first_available(&self) -> Lsn {
        self.shared.first_available()
    }

    /// Follows the commit LSN of the last complete transaction.
    pub fn tail_watch(&self) -> watch::Receiver<Lsn> {
        self.shared.tail.clone()
    }

    /// All commits of the origin before this position are visible in the spool.
    pub fn tail_end(&self) -> Lsn {
        Lsn(self.shared.tail_end.load(Ordering::Acquire))
    }

    /// Deletes the oldest segments while `delete(total bytes, successor)` returns true.
    fn delete_oldest(
        &self,
        mut delete: impl FnMut(u64, &Segment) -> bool,
        mut deleted: impl FnMut(u64),
    ) -> Result<(), SpoolError> {
        // Freeing a large file's blocks is slow. It happens when the file is closed, after the lock is released.
        let mut open_files = Vec::new();
        let mut segments = self.shared.segments();
        let mut bytes: u64 = segments.values().map(|segment| segment.end()).sum();
        loop {
            let mut oldest = segments.values();
            let (Some(first), Some(next)) = (oldest.next().cloned(), oldest.next()) else {
                return Ok(());
            };
            assert!(
                next.number == first.number + 1,
                "spool segments must be numbered without gaps"
            );
            if !delete(bytes, next) {
                return Ok(());
            }
            if first.end() > 2 * self.shared.config.segment_bytes {
                open_files.push(std::fs::File::open(&first.path));
            }
            match std::fs::remove_file(&first.path) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(source) => return Err(SpoolError::io("delete", &first.path, source)),
            }
            segments.remove(&first.number);
            bytes -= first.end();
            deleted(first.end());
        }
    }
}
