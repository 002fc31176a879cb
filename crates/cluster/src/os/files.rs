//! Atomic file operations: a file is written under a temporary name, synced and renamed.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
};
use std::path::Path;

use anyhow::{Context as _, Result};

/// Writes a file with the permissions `mode`. After a crash, the file has either its old or its new contents.
///
/// # Errors
/// The write fails. The old file is then unchanged.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    replace(path, bytes, |_| Ok(mode))
}

/// [`write_atomic`] for an existing file, which keeps its permissions and, as far as this process can assign them, its
/// owner and group. Another group gets no access. A symbolic link is followed.
///
/// # Errors
/// The file does not exist, or the write fails. The old file is then unchanged.
pub fn rewrite_atomic(path: &Path, bytes: &[u8]) -> Result<()> {
    let failed = || format!("could not write {}", path.display());
    let path = &fs::canonicalize(path).with_context(failed)?;
    replace(path, bytes, |file| {
        let old = fs::metadata(path)?;
        let keeps_group = fchown(file, Some(old.uid()), Some(old.gid()))
            .or_else(|_| fchown(file, None, Some(old.gid())))
            .is_ok();
        Ok(old.mode() & if keeps_group { 0o777 } else { 0o707 })
    })
}

/// Replaces a file atomically. `prepare` receives the new file while it is empty and private, and returns the
/// permissions for the file.
fn replace(
    path: &Path,
    bytes: &[u8],
    prepare: impl FnOnce(&File) -> std::io::Result<u32>,
) -> Result<()> {
    let write = || -> std::io::Result<()> {
        let partial = path.with_extension("partial");
        let _ = fs::remove_file(&partial);
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
        file.set_permissions(fs::Permissions::from_mode(prepare(&file)?))?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&partial, path)?;
        sync_parent(path)
    };
    write().with_context(|| format!("could not write {}", path.display()))
}

/// [`write_atomic`] of a value as JSON.
pub fn write_json(path: &Path, value: &impl serde::Serialize, mode: u32) -> Result<()> {
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    write_atomic(path, &text, mode)
}

/// Creates a directory and its parents with the permissions `mode`. An existing directory is left unchanged.
pub fn make_dir(path: &Path, mode: u32) -> Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)
        // Override the umask, because a server that runs as another user may need to traverse the directory.
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(mode)))
        .with_context(|| format!("could not create directory {}", path.display()))
}

/// Renames a completed directory to its final path.
pub fn publish_dir(partial: &Path, path: &Path) -> Result<()> {
    fs::rename(partial, path)
        .and_then(|()| sync_parent(path))
        .with_context(|| format!("could not rename {} to {}", partial.display(), path.display()))
}

/// Removes a file, or a directory recursively. A missing path is not an error.
pub fn remove(path: &Path) -> Result<()> {
    let removed = match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    };
    removed.with_context(|| format!("could not remove {}", path.display()))
}

/// Removes the partial directory of an interrupted run.
pub fn clear_partial(partial: &Path) -> Result<()> {
    match fs::remove_dir_all(partial) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| {
                format!("could not remove incomplete directory {}", partial.display())
            })
        }
        _ => Ok(()),
    }
}

fn sync_parent(path: &Path) -> std::io::Result<()> {
    match path.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_rewrite_follows_a_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        let (link, target) = (dir.path().join("agent.toml"), dir.path().join("node.toml"));
        fs::write(&target, "old").unwrap();
        std::os::unix::fs::symlink("node.toml", &link).unwrap();
        rewrite_atomic(&link, b"new").unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read(&target).unwrap(), b"new");
    }

    #[test]
    fn a_rewritten_file_keeps_its_permissions_and_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        for mode in [0o600, 0o640, 0o644] {
            write_atomic(&path, b"old", mode).unwrap();
            // Only root can change the owner.
            let _ = std::os::unix::fs::chown(&path, Some(12_345), Some(12_346));
            let old = fs::metadata(&path).unwrap();
            rewrite_atomic(&path, b"new").unwrap();
            let new = fs::metadata(&path).unwrap();
            assert_eq!((new.mode() & 0o777, new.uid(), new.gid()), (mode, old.uid(), old.gid()));
            assert_eq!(fs::read(&path).unwrap(), b"new");
        }
    }
}
