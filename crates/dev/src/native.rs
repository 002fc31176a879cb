//! Compiles and controls the fixture's C programs, which make system calls that safe Rust does not offer.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::process;

const CONTROL_BYTES: u64 = 4096;

/// An array of 32-bit settings that running programs map into their memory. All are initially 0.
#[derive(Debug)]
pub(crate) struct ControlFile {
    pub(crate) path: PathBuf,
    file: File,
}

impl ControlFile {
    pub(crate) fn open(path: PathBuf) -> Result<Self> {
        let file = File::options().write(true).create(true).truncate(false).open(&path)?;
        file.set_len(CONTROL_BYTES)?;
        Ok(Self { path, file })
    }

    pub(crate) fn set(&self, index: u64, value: u32) {
        if let Err(error) = self.file.write_all_at(&value.to_ne_bytes(), 4 * index) {
            panic!("could not write {}: {error}", self.path.display());
        }
    }

    /// Stores microseconds, up to about 71 minutes.
    pub(crate) fn set_duration(&self, index: u64, duration: Duration) {
        self.set(index, u32::try_from(duration.as_micros()).unwrap_or(u32::MAX));
    }
}

/// Compiles `source` unless `output` exists. The result is optimized in every Cargo profile.
pub(crate) fn compile(source: &str, options: &[&str], output: &Path) -> Result<()> {
    if !output.exists() {
        let file = output.with_extension("c");
        fs::write(&file, source)?;
        process::run(Command::new("cc").args(options).args(["-O1", "-o"]).arg(output).arg(file))?;
    }
    Ok(())
}
