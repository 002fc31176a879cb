//! PostgreSQL's lock files: `postmaster.pid` and the lock file of the Unix-domain socket.
//!
//! PostgreSQL refuses to start while any process of its user has the PID in a lock file. After a crash, that PID may
//! have been reused by an unrelated process.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rustix::fs::{Mode, OFlags};

use super::Config;
use crate::os::process::Process;

/// A PID above the largest that Linux assigns.
const UNUSED_PID: i32 = i32::MAX;

/// The contents of a lock file. Both files have the same format.
pub(super) struct LockFile {
    /// Negative for a server in single-user mode.
    pid: i32,
    pub(super) data_dir: PathBuf,
    pub(super) port: Option<u16>,
    pub(super) socket_dir: PathBuf,
    /// Whether the server accepts TCP connections. Only `postmaster.pid` records this.
    pub(super) uses_tcp: bool,
    /// Whether the server is shutting down. Only `postmaster.pid` records this.
    pub(super) is_stopping: bool,
}

impl LockFile {
    /// Reads `postmaster.pid`.
    pub(super) fn of_data_dir(data_dir: &Path) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(pid_file(data_dir)).ok()?)
    }

    /// Reads the lock file of the configured socket.
    pub(super) fn of_socket(config: &Config) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(socket_lock_file(config)).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        let line = |number: usize| text.lines().nth(number).unwrap_or_default().trim();
        Some(Self {
            pid: line(0).parse().ok()?,
            data_dir: line(1).into(),
            port: line(3).parse().ok(),
            socket_dir: line(4).into(),
            uses_tcp: !line(5).is_empty(),
            is_stopping: line(7) == "stopping",
        })
    }

    /// The postmaster that the file names, if it certainly runs on `data_dir`.
    pub(super) fn postmaster(&self, data_dir: &Path) -> Option<Process> {
        let process = Process::find(self.pid.try_into().ok()?)?;
        // The working directory of a server is its data directory.
        let is_here = process.working_dir()? == data_dir.canonicalize().ok()?;
        (is_here && is_postgres(process)).then_some(process)
    }

    /// Like [`Self::postmaster`], but also if this user may not inspect the process. It must not be sent signals.
    pub(super) fn probable_postmaster(&self, data_dir: &Path) -> Option<Process> {
        Process::find(self.pid.try_into().ok()?).filter(|_| !self.names_unrelated_process(data_dir))
    }

    /// Whether the PID is in use, but certainly not by a server on `data_dir`.
    fn names_unrelated_process(&self, data_dir: &Path) -> bool {
        let pid = self.pid.unsigned_abs();
        let Some(process) = Process::find(pid) else {
            // PostgreSQL takes a zombie for a running process.
            return Path::new("/proc").join(pid.to_string()).exists();
        };
        match process.working_dir() {
            Some(dir) => data_dir.canonicalize().ok() != Some(dir),
            None => !is_postgres(process),
        }
    }

    /// Whether a server might listen on the socket that the file names. This also detects a server in another PID
    /// namespace, and one whose data directory was renamed.
    async fn may_have_listener(&self) -> bool {
        let Some(port) = self.port else { return false };
        match tokio::net::UnixStream::connect(socket(&self.socket_dir, port)).await {
            Ok(_) => true,
            Err(error) => {
                !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
            }
        }
    }
}

/// Releases the lock files of a server that is about to start, if their PID has been reused.
///
/// # Errors
/// A stale file cannot be written.
pub(super) async fn release_stale(config: &Config) -> Result<()> {
    release_if_stale(&pid_file(&config.data_dir), Some(&config.data_dir)).await?;
    // The socket may belong to a server on another data directory.
    release_if_stale(&socket_lock_file(config), None).await
}

/// Replaces only the PID instead of removing the file, so that PostgreSQL still uses the rest of `postmaster.pid` to
/// check for surviving backends. `data_dir` defaults to the directory that the file names.
async fn release_if_stale(path: &Path, data_dir: Option<&Path>) -> Result<()> {
    // A starting server creates a new file, so writing to this descriptor cannot affect that server.
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let Ok(mut file) = rustix::fs::open(path, flags, Mode::empty()).map(File::from) else {
        return Ok(());
    };
    let mut text = String::new();
    let Some(lock) = file.read_to_string(&mut text).ok().and_then(|_| LockFile::parse(&text))
    else {
        return Ok(());
    };
    if !lock.names_unrelated_process(data_dir.unwrap_or(&lock.data_dir))
        || lock.may_have_listener().await
    {
        return Ok(());
    }
    tracing::info!(pid = lock.pid, "releasing stale lock file {}", path.display());
    let rest = text.split_once('\n').map_or("", |(_, rest)| rest);
    file.write_all_at(format!("{UNUSED_PID}\n{rest}").as_bytes(), 0)
        .with_context(|| format!("could not release stale lock file {}", path.display()))
}

fn is_postgres(process: Process) -> bool {
    process
        .name()
        .is_some_and(|name| name.starts_with("postgres") || name.starts_with("postmaster"))
}

fn pid_file(data_dir: &Path) -> PathBuf {
    data_dir.join("postmaster.pid")
}

fn socket(socket_dir: &Path, port: u16) -> PathBuf {
    socket_dir.join(format!(".s.PGSQL.{port}"))
}

fn socket_lock_file(config: &Config) -> PathBuf {
    config.socket_dir.join(format!(".s.PGSQL.{}.lock", config.port))
}
