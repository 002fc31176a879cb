//! Monitors the free disk space of this node, so that another node can take over writes before a disk is full.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// A disk is short when it has less than this part of its size left, or than [`LEFT_MIN`], whichever is less.
const PART: u64 = 20;
/// See [`PART`].
const LEFT_MIN: u64 = 2 << 30;

/// The free space on the disks that hold the data directory and the spools.
pub struct DiskSpace {
    folders: Vec<PathBuf>,
    short: AtomicBool,
}

impl DiskSpace {
    /// Of the node whose spools are in this folder; the data of a managed server lies beside it.
    pub fn new(spools: &Path) -> Self {
        let folders = vec![spools.to_owned(), spools.with_file_name("pgdata")];
        Self { folders, short: AtomicBool::new(false) }
    }

    /// Looks, and says so once when a disk has become short. Whether one is.
    pub fn look(&self) -> bool {
        let was = self.short.load(Ordering::Relaxed);
        let short = self.folders.iter().any(|folder| is_short(folder, was));
        if short && !was {
            tracing::warn!("{}", self.warning());
        }
        self.short.store(short, Ordering::Relaxed);
        short
    }

    /// What an operator is told, if a disk was short when that was last looked at.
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

/// Free bytes and all; nothing of a folder that is not there.
fn room(folder: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// One that `was` short must have half as much again.
fn is_short(folder: &Path, was: bool) -> bool {
    room(folder).is_some_and(|(free, all)| {
        let least = (all / PART).min(LEFT_MIN);
        free < if was { least + least / 2 } else { least }
    })
}
