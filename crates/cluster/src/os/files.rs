//! Atomic file operations: a file is written under a temporary name, synced and renamed.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result};

/// Writes a file with the permissions `mode`. After a crash, the file has either its old or its new contents.
///
/// # Errors
/// The write fails. The old file is then unchanged.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let write = || -> std::io::Result<()> {
        let partial = path.with_extension("partial");
        let _ = fs::remove_file(&partial);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&partial)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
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
