//! Detects from `/proc` whether a process is doing work, as opposed to polling or being blocked.

use std::fs;
use std::path::PathBuf;

use super::process::Process;

/// Smaller transfers are signals and log messages.
const PAGE_BYTES: u64 = 8192;
/// A process that only polls uses fewer clock ticks between two samples.
const BUSY_TICKS: u64 = 5;

/// A sample of the resource usage of a process.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// The bytes that it has read and written, unless the kernel withholds them from this user.
    pub transferred_bytes: Option<(u64, u64)>,
    /// The process's command line, in which PostgreSQL shows the current activity.
    pub title: String,
    open_files: Vec<PathBuf>,
    waits_for_disk: bool,
    wakeups: u64,
    cpu_ticks: u64,
}

impl Usage {
    /// Takes a sample.
    pub fn of(process: Process) -> Self {
        let dir = PathBuf::from(format!("/proc/{}", process.pid()));
        let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let (io, status) = (read("io"), read("status"));
        let descriptors = fs::read_dir(dir.join("fd")).into_iter().flatten().flatten();
        Self {
            transferred_bytes: number(&io, "rchar:").zip(number(&io, "wchar:")),
            title: process.title(),
            open_files: descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).collect(),
            waits_for_disk: status.contains("State:\tD"),
            wakeups: number(&status, "voluntary_ctxt_switches:").unwrap_or(0),
            cpu_ticks: process.cpu_ticks().unwrap_or(0),
        }
    }

    /// Whether the process has done work since an earlier sample.
    pub fn has_advanced_since(&self, earlier: &Self) -> bool {
        let total = |usage: &Self| usage.transferred_bytes.map(|(read, written)| read + written);
        let is_busy = match total(self) {
            Some(bytes) => bytes >= total(earlier).unwrap_or(0) + PAGE_BYTES,
            None => self.cpu_ticks >= earlier.cpu_ticks + BUSY_TICKS,
        };
        // fsync() transfers no bytes, but the process wakes whenever the disk completes a request.
        let is_syncing = self.waits_for_disk && self.wakeups > earlier.wakeups;
        is_busy
            || is_syncing
            || self.open_files != earlier.open_files
            || self.title != earlier.title
    }
}

fn number(text: &str, label: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(label)?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_and_a_hung_disk_do_not_count_as_progress() {
        let sample = |bytes, waits_for_disk, wakeups| Usage {
            transferred_bytes: Some((bytes, 0)),
            waits_for_disk,
            wakeups,
            ..Usage::default()
        };
        let earlier = sample(0, true, 1);
        assert!(sample(PAGE_BYTES, false, 1).has_advanced_since(&earlier));
        assert!(sample(0, true, 2).has_advanced_since(&earlier));
        assert!(!sample(128, false, 100).has_advanced_since(&earlier));
        assert!(!sample(0, true, 1).has_advanced_since(&earlier));
    }
}
