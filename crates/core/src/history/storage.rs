//! Storage for the part of the history that exceeds its memory limit. The agent provides a temporary file.

use std::fmt::Debug;
use std::sync::Arc;

/// Provides extents. Their contents need not survive the process: the history is rebuilt from the spools.
pub trait Storage: Debug + Send + Sync {
    /// A new extent of this size, which is released when it is dropped; `None` if there is no space.
    fn allocate(&self, bytes: u64) -> Option<Arc<dyn Extent>>;
}

/// A range of bytes that is written once and then only read.
pub trait Extent: Debug + Send + Sync {
    /// Writes at an offset within the extent, and returns whether that succeeded.
    fn write(&self, offset: u64, bytes: &[u8]) -> bool;

    /// Fills the buffer with bytes that were written before.
    ///
    /// # Panics
    /// The bytes cannot be read. No conflict may be resolved without them, so the process must restart.
    fn read(&self, offset: u64, buffer: &mut [u8]);
}

/// The memory limit of the history, and the storage for the entries that exceed it.
#[derive(Clone, Debug)]
pub struct Overflow {
    /// Receives the entries.
    pub storage: Arc<dyn Storage>,
    /// How many deletes stay in memory at most. The same limit applies to unique values and to writes under a
    /// policy, and a quarter of it to the commits of each origin.
    pub entries_max: usize,
}

/// The `N` bytes at `offset` of an encoded entry.
pub(super) fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[offset..offset + N]);
    field
}
