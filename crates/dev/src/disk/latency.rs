//! Disk latency for processes that preload a library. It can be changed while they run.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use crate::native::{self, ControlFile};

/// The latency of one disk.
#[derive(Debug)]
pub(crate) struct Latency {
    library: PathBuf,
    control: ControlFile,
}

impl Latency {
    /// Creates the files for the disk `number` in `directory`.
    pub(crate) fn create(directory: &Path, number: u16) -> Result<Self> {
        let library = directory.join("latency.so");
        native::compile(include_str!("latency.c"), &["-shared", "-fPIC"], &library)?;
        Ok(Self {
            library,
            control: ControlFile::open(directory.join(format!("latency-{number}")))?,
        })
    }

    /// The environment of a process that uses this disk.
    pub(crate) fn environment(&self) -> [(&'static str, String); 2] {
        [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("DISK_LATENCY_FILE", self.control.path.display().to_string()),
        ]
    }

    pub(crate) fn set_sync(&self, latency: Duration) {
        self.control.set_duration(0, latency);
    }

    pub(crate) fn set_read(&self, latency: Duration) {
        self.control.set_duration(1, latency);
    }
}
