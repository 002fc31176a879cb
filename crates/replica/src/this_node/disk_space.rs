//! Monitors the free disk space of this node, so that another node can take over writes before a disk is full.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// A disk is low on space below this fraction of its size or below [`LEFT_MIN`], whichever is less.
const PART: u64 = 20;
/// See [`PART`].
const LEFT_MIN: u64 = 2 << 30;

/// The free space on the disks that hold the data directory and the spools.
pub struct DiskSpace {
    folders: Vec<PathBuf>,
    short: AtomicBool,
}

impl DiskSpace {
    /// Monitors this spool directory, and the data directory of a managed server next to it.
    pub fn new(spools: &Path) -> Self {
        let folders = vec![spools.to_owned(), spools.with_file_name("pgdata")];
        Self { folders, short: AtomicBool::new(false) }
    }

    /// Returns whether a disk is low on space, and logs that once.
    pub fn look(&self) -> bool {
        let was = self.short.load(Ordering::Relaxed);
        let short = self.folders.iter().any(|folder| is_short(folder, was));
        if short && !was {
            tracing::warn!("{}", self.warning());
        }
        self.short.store(short, Ordering::Relaxed);
        short
    }

    /// The warning for the operator, if a disk was low on space at the last check.
    pub fn told(&self) -> Option<String> {
        self.short.load(Ordering::Relaxed).then(|| self.warning())
    }

    fn warning(&self) -> String {
        let left =
            self.folders.iter().filter_map(|folder| room(folder)).map(|(free, _)| free >> 20).min();
        format!(
            "a disk of this node has only {} MB left: another node takes over writes if it has more space. Free \
             disk space, or remove the node (synapsedb node part)",
            left.unwrap_or_default()
        )
    }
}

/// The free and the total bytes; `None` if the directory does not exist.
fn room(folder: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// Whether a disk is low on space. A disk that `was` low needs 50% more free space to recover.
fn is_short(folder: &Path, was: bool) -> bool {
    room(folder).is_some_and(|(free, all)| {
        let least = (all / PART).min(LEFT_MIN);
        free < if was { least + least / 2 } else { least }
    })
}
