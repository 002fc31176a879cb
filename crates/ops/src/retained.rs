//! The old data directory and spools that an automatic reseed keeps. Only an operator deletes them.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::files::publish_dir;
use synapsedb_cluster::postgres::Mode;

use crate::config::AgentConfig;

/// The name under which a directory is kept.
pub(crate) fn path(dir: &Path) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_owned();
    name.push(".before-reseed");
    dir.with_file_name(name)
}

/// The kept directories of a node.
pub(crate) fn existing(config: &AgentConfig) -> Vec<String> {
    let kept = [path(&config.postgres.data_dir), path(&config.replication.spool_dir)];
    kept.iter().filter(|dir| dir.exists()).map(|dir| dir.display().to_string()).collect()
}

/// Renames a directory. If an interrupted attempt has done so, `dir` is part of that attempt's copy, and stays.
pub(crate) fn keep(dir: &Path) -> Result<()> {
    let kept = path(dir);
    if kept.try_exists()? || !dir.try_exists()? {
        return Ok(());
    }
    publish_dir(dir, &kept)
}

/// Fails unless the node's directories can be kept in addition to a copy.
pub(crate) fn check(config: &AgentConfig) -> Result<()> {
    ensure!(config.postgres.mode == Mode::Managed, "the server is externally managed");
    let (data, spools) = (&config.postgres.data_dir, &config.replication.spool_dir);
    for dir in [data, spools] {
        let kept = path(dir);
        ensure!(!kept.try_exists()?, "{} remains from an earlier reseed", kept.display());
    }
    device(&data.join("pg_wal"))?;
    // The spools of a source on another host are staged before they are copied.
    let (data_bytes, spool_bytes) = (size(data), 2 * size(spools));
    if device(data)? == device(spools)? {
        return check_room(data, data_bytes + spool_bytes);
    }
    check_room(data, data_bytes).and(check_room(spools, spool_bytes))
}

/// The file system of a directory. Fails if its replacement would be created elsewhere.
fn device(dir: &Path) -> Result<u64> {
    let own =
        dir.symlink_metadata().with_context(|| format!("could not access {}", dir.display()))?;
    ensure!(
        own.is_dir() && own.dev() == dir.join("..").metadata()?.dev(),
        "{} is a symbolic link or a mount point",
        dir.display()
    );
    Ok(own.dev())
}

/// Fails unless the disk has room for `bytes` plus 25%, because the source keeps growing.
fn check_room(dir: &Path, bytes: u64) -> Result<()> {
    let (disk, needed) = (rustix::fs::statvfs(dir)?, bytes + bytes / 4);
    ensure!(
        disk.f_bavail.saturating_mul(disk.f_frsize) >= needed,
        "the disk of {} has no room for a second copy of {} MB",
        dir.display(),
        needed >> 20
    );
    Ok(())
}

/// The total size of the files in a directory. Ignores the files that the running server removes meanwhile.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { size(&entry.path()) } else { metadata.len() })
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn attached_servers_and_linked_directories_cannot_be_kept() {
        let (root, mut config) = (tempfile::tempdir().unwrap(), AgentConfig::default());
        config.postgres.data_dir = root.path().to_owned();
        config.replication.spool_dir = root.path().join("spool");
        std::os::unix::fs::symlink(root.path(), root.path().join("pg_wal")).unwrap();
        for (mode, reason) in
            [(Mode::Managed, "symbolic link"), (Mode::Attached, "externally managed")]
        {
            config.postgres.mode = mode;
            assert!(check(&config).unwrap_err().to_string().contains(reason));
        }
    }
}
