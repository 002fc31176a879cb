//! A node's own clock: its agent and its server run under libfaketime, which reads the time offset from a file.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};

use anyhow::{Context as _, Result, bail};

use crate::{postgres, process, template};

/// The library for programs with threads, below `/usr/lib`: of Debian and Ubuntu, and of Red Hat.
const LIBRARIES: [&str; 2] = ["faketime/libfaketimeMT.so.1", "libfaketimeMT.so.1"];
/// Where libfaketime keeps the state that its processes share.
const SHARED: &str = "/dev/shm";

/// The clock of one node.
#[derive(Debug)]
pub(crate) struct Clock {
    library: PathBuf,
    file: PathBuf,
    ahead_ms: AtomicI64,
}

/// Returns the path of libfaketime, which is required to give a node its own clock.
///
/// # Errors
/// A prerequisite is missing.
pub fn library() -> Result<PathBuf> {
    let multiarch = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let folders = multiarch.map(|entry| entry.path()).chain(["/usr/lib64".into()]);
    let mut found = folders.flat_map(|folder| LIBRARIES.map(|library| folder.join(library)));
    match found.find(|file| file.is_file()) {
        Some(file) => Ok(file),
        None => {
            bail!("a clock of its own needs libfaketime (Debian, Ubuntu: apt install libfaketime)")
        }
    }
}

impl Clock {
    /// Creates the clock of the node whose directory is `folder`: the file with its offset, and a directory of
    /// PostgreSQL binaries in which the server runs under the library.
    pub(crate) fn make(folder: &Path) -> Result<Self> {
        let (library, file) = (library()?, folder.join("clock"));
        let clock = Self { library, file, ahead_ms: AtomicI64::new(0) };
        clock.set(0)?;
        let (quick, bin) = (template::programs_of(folder), clock.programs());
        let programs = if quick.is_dir() { quick } else { postgres::programs(None)? };
        fs::create_dir_all(&bin).with_context(|| format!("make {}", bin.display()))?;
        for entry in fs::read_dir(&programs)? {
            let program = entry?.path();
            if let Some(name) = program.file_name().filter(|name| *name != "postgres") {
                symlink(&program, bin.join(name))?;
            }
        }
        let mut script = "#!/bin/sh\n".to_owned();
        for (name, value) in clock.environment() {
            script += &format!("export {name}=\"{value}\"\n");
        }
        script += &format!("exec {}/postgres \"$@\"\n", programs.display());
        let postgres = bin.join("postgres");
        fs::write(&postgres, script)?;
        fs::set_permissions(&postgres, fs::Permissions::from_mode(0o755))?;
        Ok(clock)
    }

    /// The directory of PostgreSQL's binaries for `postgres.bin_dir`.
    pub(crate) fn programs(&self) -> PathBuf {
        self.file.with_file_name("bin")
    }

    /// Sets the clock's offset from now on, also for running processes.
    pub(crate) fn set(&self, ahead_ms: i64) -> Result<()> {
        let (sign, ms) = (if ahead_ms < 0 { '-' } else { '+' }, ahead_ms.unsigned_abs());
        self.say(&format!("{sign}{}.{:03}", ms / 1000, ms % 1000))?;
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        Ok(())
    }

    /// Stops the clock at a Unix time in seconds, until it is set again.
    pub(crate) fn stop_at(&self, unix_s: u64) -> Result<()> {
        self.say(&unix_s.to_string())
    }

    fn say(&self, text: &str) -> Result<()> {
        // Uses a new file, so that no process reads a partial value.
        let new = self.file.with_extension("new");
        fs::write(&new, text)
            .and_then(|()| fs::set_permissions(&new, fs::Permissions::from_mode(0o644)))
            .and_then(|()| fs::rename(&new, &self.file))
            .with_context(|| format!("write {}", self.file.display()))
    }

    /// The clock's offset.
    pub(crate) fn ahead_ms(&self) -> i64 {
        self.ahead_ms.load(Ordering::Relaxed)
    }

    /// The environment of a process with this clock.
    pub(crate) fn environment(&self) -> [(&'static str, String); 6] {
        [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", self.file.display().to_string()),
            // An absolute time is specified in Unix seconds.
            ("FAKETIME_FMT", "%s".to_owned()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("NO_FAKE_STAT", "1".to_owned()),
        ]
    }
}

/// Removes the shared state that killed processes have left behind.
pub(crate) fn remove_leftovers() {
    for entry in fs::read_dir(SHARED).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid = name.to_str().and_then(|name| {
            let shared = name.strip_prefix("faketime_shm_");
            shared.or_else(|| name.strip_prefix("sem.faketime_sem_"))?.parse().ok()
        });
        if pid.is_some_and(|pid| !process::exists(pid)) {
            // A leftover file occupies a page of memory.
            let _ = fs::remove_file(entry.path());
        }
    }
}
