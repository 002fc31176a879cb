//! Tracks the durable position of a spool: in memory for the writer, and in a small file for recovery.
//!
//! Without the file, a flipped bit in the last frame would look like a write torn by a crash, and recovery would
//! silently truncate a transaction that peers and the replication slot rely on.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Buf as _;
use parking_lot::Mutex;

use super::SpoolError;

/// The name of the file.
pub(super) const NAME: &str = "durable";
const BYTES: usize = 20;
/// The limits of a brief sync: its expected duration, and the amount of data.
const BRIEF: Duration = Duration::from_millis(1);
const BRIEF_BYTES: u64 = 64 << 10;

/// A position in a spool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SpoolPosition {
    /// The number of the segment; zero precedes all segments.
    pub(super) segment: u64,
    /// Bytes from its start.
    pub(super) offset: u64,
}

/// The durable position of a spool, shared by the writer and its background syncs.
#[derive(Debug)]
pub(super) struct SyncTracker {
    file: File,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    through: SpoolPosition,
    /// When the last sync ended, and a moving average of the durations.
    timing: Option<(Instant, Duration)>,
    /// After a failed sync the kernel may have dropped the dirty pages, so a later success proves nothing.
    failed: Option<PathBuf>,
}

impl SyncTracker {
    /// Opens the file in `dir`, and returns the position that it records.
    pub(super) fn open(dir: &Path) -> Result<(Self, SpoolPosition), SpoolError> {
        let path = dir.join(NAME);
        let open = || {
            let mut options = File::options();
            options.read(true).write(true).create(true).truncate(false).open(&path)
        };
        let file = open().map_err(|source| SpoolError::io("open", &path, source))?;
        let mut bytes = [0; BYTES];
        let length = file.metadata().map_err(|source| SpoolError::io("read", &path, source))?.len();
        // A crash may leave the file empty, in which case no position is known.
        if length > 0 {
            let read = file.read_exact_at(&mut bytes, 0);
            read.map_err(|_| SpoolError::corrupt(&path, 0, "the file is truncated"))?;
        }
        let position =
            if bytes == [0; BYTES] { Some(SpoolPosition::default()) } else { decode(&bytes) };
        let what = "checksum mismatch";
        let position = position.ok_or_else(|| SpoolError::corrupt(&path, 0, what))?;
        // This process has synced nothing, and the previous one's writes may be only in the page cache.
        Ok((Self { file, state: Mutex::default() }, position))
    }

    /// Fails if an earlier sync has failed.
    pub(super) fn usable(&self) -> Result<(), SpoolError> {
        self.covers(SpoolPosition::default()).map(|_| ())
    }

    /// Whether everything before `position` is durable.
    pub(super) fn covers(&self, position: SpoolPosition) -> Result<bool, SpoolError> {
        let state = self.state.lock();
        match &state.failed {
            Some(file) => Err(SpoolError::Failed { file: file.clone() }),
            None => Ok(state.through >= position),
        }
    }

    /// Whether a sync up to `position` is small, the disk has been fast, and it is idle at least half of the time.
    pub(super) fn is_brief(&self, position: SpoolPosition) -> bool {
        let state = self.state.lock();
        position.segment == state.through.segment
            && position.offset <= state.through.offset + BRIEF_BYTES
            && state.timing.is_some_and(|(ended, usual)| usual < BRIEF && ended.elapsed() > usual)
    }

    /// Syncs `file`, the segment at `path`, and records `position` as durable.
    pub(super) fn sync(
        &self,
        file: &File,
        path: &Path,
        position: SpoolPosition,
    ) -> Result<(), SpoolError> {
        if self.covers(position)? {
            return Ok(());
        }
        let started = Instant::now();
        if let Err(source) = file.sync_data() {
            self.fail(path);
            return Err(SpoolError::io("sync", path, source));
        }
        let (ended, mut state) = (Instant::now(), self.state.lock());
        let took = ended - started;
        state.timing =
            Some((ended, state.timing.map_or(took, |(_, usual)| (3 * usual + took) / 4)));
        if position > state.through {
            state.through = position;
            // A stale position only makes recovery less strict, so a failure or a crash here is harmless.
            let _ = self.file.write_all_at(&encode(position), 0);
        }
        Ok(())
    }

    /// Makes all later operations fail.
    pub(super) fn fail(&self, path: &Path) {
        let mut state = self.state.lock();
        state.failed.get_or_insert_with(|| path.to_owned());
    }
}

fn encode(position: SpoolPosition) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[..8].copy_from_slice(&position.segment.to_le_bytes());
    bytes[8..16].copy_from_slice(&position.offset.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..16]);
    bytes[16..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn decode(mut bytes: &[u8]) -> Option<SpoolPosition> {
    let checksum = crc32c::crc32c(bytes.get(..16)?);
    let position = SpoolPosition { segment: bytes.get_u64_le(), offset: bytes.get_u64_le() };
    (bytes.get_u32_le() == checksum).then_some(position)
}
