//! A PID file that stays locked for the lifetime of its process. It ensures that at most one agent runs on a node's
//! directory, and at most one supervisor on a cluster's directory.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::os::process::Process;

/// The number of lock attempts. Another process may hold the lock briefly to check whether it is held.
const TRIES: u32 = 10;
/// The delay between attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// A lock held by this process. The kernel releases it when the process exits for any reason.
pub struct PidFile {
    _file: File,
}

impl PidFile {
    /// Locks the file and writes this process's pid into it.
    ///
    /// # Errors
    /// Another process holds the lock (the error contains its PID), or the file cannot be written.
    pub fn acquire(path: &Path) -> Result<Self> {
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)
            .with_context(|| format!("could not open {}", path.display()))?;
        let mut tries = 0;
        while let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
            tries += 1;
            if error != Errno::WOULDBLOCK {
                return Err(error).with_context(|| format!("could not lock {}", path.display()));
            }
            if tries > TRIES {
                let pid =
                    holder(path).map_or("unknown".to_owned(), |process| process.pid().to_string());
                bail!("{} is locked by running process {pid}; nothing was changed", path.display());
            }
            std::thread::sleep(PAUSE);
        }
        file.set_len(0)
            .and_then(|()| writeln!(file, "{}", std::process::id()))
            .with_context(|| format!("could not write {}", path.display()))?;
        Ok(Self { _file: file })
    }
}

/// The running process that holds the lock, if any.
pub fn holder(path: &Path) -> Option<Process> {
    let file = File::open(path).ok()?;
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => None,
        Err(_) => Process::find(std::fs::read_to_string(path).ok()?.trim().parse().ok()?),
    }
}
