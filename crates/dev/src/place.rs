//! Where the data of the clusters under test is stored: in memory if there is space, because servers flush to disk
//! constantly and test data need not survive a reboot.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::StatVfsMountFlags;

/// The in-memory file system of Linux.
const MEMORY: &str = "/dev/shm";
/// The space that several clusters need, both on the file system and in free memory.
const ROOM_BYTES: u64 = 6 << 30;

/// The directory for the data of a new cluster.
pub fn folder() -> PathBuf {
    let memory = Path::new(MEMORY);
    if has_room(memory) { memory.to_owned() } else { std::env::temp_dir() }
}

/// Whether `folder` and its backing memory have enough space, and a test's executables may be placed there.
fn has_room(folder: &Path) -> bool {
    let Ok(stat) = rustix::fs::statvfs(folder) else { return false };
    stat.f_bavail.saturating_mul(stat.f_frsize) >= ROOM_BYTES
        && !stat.f_flag.contains(StatVfsMountFlags::NOEXEC)
        && available_bytes().is_some_and(|available| available >= ROOM_BYTES)
}

/// The memory that is still available to processes.
pub fn available_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_memory_is_reported() {
        assert!(available_bytes().is_some_and(|bytes| bytes > 0));
    }

    #[test]
    fn a_missing_directory_has_no_free_space() {
        assert!(!has_room(Path::new("/nonexistent")));
    }
}
