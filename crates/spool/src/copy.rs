//! Copies a spool while its writer continues to append.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use super::durable;
use super::segment;
use super::{Config, SpoolError, SpoolId, recovery};

/// Copies the spool in `from` to the new directory `to`, and verifies it as [`super::open`] does. The copy includes at
/// least the transactions that were complete at the call.
///
/// # Errors
/// [`SpoolError::Io`], also if the oldest segment was deleted meanwhile; [`SpoolError::Corrupt`] if the durable part of
/// the original is corrupt, or its writer aborted a transaction during the copy; [`SpoolError::OtherSpool`]. The
/// original is unchanged.
pub fn copy(from: &Path, to: &Path, id: SpoolId, config: Config) -> Result<(), SpoolError> {
    recovery::create_directory(to).map_err(|source| SpoolError::io("create", to, source))?;
    // The durable position is copied first, so that the copied segments reach at least that far.
    let note = durable::NAME;
    if from.join(note).exists() {
        copy_file(&from.join(note), &to.join(note))?;
    }
    let failed = |source| SpoolError::io("list", from, source);
    let mut segments = Vec::new();
    for entry in fs::read_dir(from).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        if let Some(number) = name.and_then(segment::number) {
            segments.push((number, path));
        }
    }
    segments.sort();
    for (number, path) in segments {
        copy_file(&path, &segment::path(to, number))?;
    }
    let dir = File::open(to).and_then(|dir| dir.sync_all());
    dir.map_err(|source| SpoolError::io("sync", to, source))?;
    recovery::open_from(recovery::Source::Copy, to, id, config).map(drop)
}

/// Copies the current contents of the file.
fn copy_file(from: &Path, to: &Path) -> Result<(), SpoolError> {
    let read = |source| SpoolError::io("read", from, source);
    let write = |source| SpoolError::io("write", to, source);
    let original = File::open(from).map_err(read)?;
    let length = original.metadata().map_err(read)?.len();
    let mut copy = File::create_new(to).map_err(write)?;
    io::copy(&mut original.take(length), &mut copy).map_err(write)?;
    copy.sync_all().map_err(write)
}
