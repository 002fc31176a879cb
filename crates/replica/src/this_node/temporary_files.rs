//! Temporary files in the spool directory, for data that must not stay in memory and need not survive a restart.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};
use synapsedb_core::history::{Extent, Storage};

/// Extents start at multiples of this, so that releasing one frees whole blocks.
const BLOCK_BYTES: u64 = 4096;

/// Creates a file without a name, whose space is released when it is closed.
///
/// # Errors
/// The directory is not writable.
pub fn temporary_file(directory: &Path) -> io::Result<File> {
    let path = directory.join(format!("{}.tmp", uuid::Uuid::new_v4()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

/// The storage of the conflict history: one sparse temporary file, which exists while any extent does.
#[derive(Debug)]
pub(crate) struct HistoryFile {
    directory: PathBuf,
    /// The file, and the offset of its next extent.
    current: Mutex<(Weak<File>, u64)>,
}

impl HistoryFile {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), current: Mutex::default() }
    }
}

impl Storage for HistoryFile {
    fn allocate(&self, bytes: u64) -> Option<Arc<dyn Extent>> {
        let mut current = self.current.lock();
        let (file, start) = match current.0.upgrade() {
            Some(file) => (file, current.1),
            None => (Arc::new(temporary_file(&self.directory).map_err(warn).ok()?), 0),
        };
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        *current = (Arc::downgrade(&file), start + bytes);
        Some(Arc::new(FileExtent { file, start, bytes }))
    }
}

#[derive(Debug)]
struct FileExtent {
    file: Arc<File>,
    start: u64,
    bytes: u64,
}

impl Extent for FileExtent {
    fn write(&self, offset: u64, bytes: &[u8]) -> bool {
        self.file.write_all_at(bytes, self.start + offset).map_err(warn).is_ok()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) {
        if let Err(error) = self.file.read_exact_at(buffer, self.start + offset) {
            tracing::error!(
                "could not read the conflict history from the spool's disk: {error}. The agent exits; its next start \
                 rebuilds the history from the spools"
            );
            std::process::exit(1);
        }
    }
}

impl Drop for FileExtent {
    fn drop(&mut self) {
        // Where the file system cannot do this, the space is released with the last extent.
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = fallocate(&*self.file, flags, self.start, self.bytes);
    }
}

fn warn(error: io::Error) {
    tracing::warn!(
        "could not write the conflict history to the spool's disk: {error}. It stays in memory, beyond \
         replication.history_memory_bytes; free space on that disk"
    );
}
