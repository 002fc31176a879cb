//! The managed server's process: started as a child, or adopted from an agent that was killed.

use std::fs::OpenOptions;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use tokio::process::Child;

use super::lock_file::{self, LockFile};
use super::progress::ServerMonitor;
use super::{Binaries, Config, OsUser, data_dir};
use crate::os::process::Process;
use crate::runtime::tick;
use crate::runtime::wait::{Timeout, Wait};

/// How long an immediate shutdown may take before the process is killed.
const IMMEDIATE: Duration = Duration::from_secs(5);
/// How much of the log's end is searched for the reason of an exit.
const LOG_TAIL_BYTES: u64 = 8 * 1024;
/// The interval between checks of the postmaster, and the number of consecutive checks that must find it stopped.
const LOOKED_EVERY: Duration = Duration::from_millis(200);
const STOPPED_LOOKS: u32 = 3;

/// A running postmaster.
pub(super) struct Server {
    process: Process,
    /// The child process; `None` if the server was adopted.
    child: Option<Child>,
    /// The end of the log when the server was started.
    log_from: u64,
    data_dir: PathBuf,
}

/// Detects a server that a signal has stopped. Probes take far longer, as an unresponsive server may just be busy.
pub(super) struct SuspensionDetector {
    process: Process,
    /// The checkpointer of an adopted server. The kernel resumes a stopped postmaster when its agent dies, but not its
    /// children: the server then accepts sessions, but cannot replicate.
    oldest_child: Option<Process>,
    /// The consecutive checks that found the server stopped. Counted, not timed: the whole host may have been paused.
    looks: u32,
}

impl SuspensionDetector {
    /// Waits until the server is stopped. Cancel safe.
    pub(super) async fn suspended(&mut self) {
        while self.looks < STOPPED_LOOKS {
            tick::rest(LOOKED_EVERY).await;
            self.looks = if self.is_stopped() { self.looks + 1 } else { 0 };
        }
    }

    /// Waits until the server resumes or exits.
    pub(super) async fn resumed(&mut self) {
        self.looks = 0;
        while self.is_stopped() {
            tick::rest(LOOKED_EVERY).await;
        }
    }

    fn is_stopped(&self) -> bool {
        self.process.is_stopped()
            || self.oldest_child.is_some_and(|child| child.is_stopped() && self.process.is_alive())
    }
}

impl Server {
    /// Adopts the server that is running on the data directory, or starts one. A server that does not listen at the
    /// configured address is stopped first.
    pub(super) async fn adopt_or_start(
        config: &Config,
        user: Option<&OsUser>,
        binaries: &Binaries,
    ) -> Result<Self> {
        let log_from = config.log_file.metadata().map_or(0, |metadata| metadata.len());
        let stop_timeout = Duration::from_millis(config.stop_timeout_ms);
        if let Some((process, lock)) = running(&config.data_dir) {
            let mut server =
                Self { process, child: None, log_from, data_dir: config.data_dir.clone() };
            // An interrupted operation may have left a private server, which has no TCP socket.
            if lock.port == Some(config.port)
                && lock.socket_dir == config.socket_dir
                && lock.uses_tcp != config.listen.is_empty()
            {
                tracing::info!(pid = server.process.pid(), "adopted the running server");
                // The previous agent may have been killed while the access rules admitted a role without its password.
                server.process.signal(Signal::HUP);
                return Ok(server);
            }
            tracing::info!(
                pid = server.process.pid(),
                "restarting the running server because its addresses differ from the configuration"
            );
            server.stop(stop_timeout).await;
        }
        if let Some(process) = running_on_copy(config) {
            tracing::info!(pid = process.pid(), "stopping the server of an interrupted operation");
            Self { process, child: None, log_from, data_dir: config.data_dir.clone() }
                .stop(stop_timeout)
                .await;
        }
        lock_file::release_stale(config).await?;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&config.log_file)
            .with_context(|| format!("could not open {}", config.log_file.display()))?;
        let mut command = data_dir::command(&binaries.program("postgres"), user);
        command.arg("-D").arg(&config.data_dir).stdout(log.try_clone()?).stderr(log);
        command.args(config.overrides.iter().flat_map(|setting| ["-c", *setting]));
        // Use a separate process group, so that Ctrl-C reaches only the agent, which shuts the server down cleanly.
        command.process_group(0);
        let child =
            tokio::process::Command::from(command).spawn().context("could not run postgres")?;
        let process = child.id().and_then(Process::find).context("postgres exited immediately")?;
        tracing::info!(pid = process.pid(), "started the server");
        Ok(Self { process, child: Some(child), log_from, data_dir: config.data_dir.clone() })
    }

    /// Starts detecting whether a signal has stopped the server.
    pub(super) fn suspension(&self) -> SuspensionDetector {
        let oldest_child = self.is_adopted().then(|| self.process.oldest_child()).flatten();
        let mut detector = SuspensionDetector { process: self.process, oldest_child, looks: 0 };
        // The first probe would succeed before the detector has run enough checks.
        if detector.is_stopped() {
            detector.looks = STOPPED_LOOKS;
        }
        detector
    }

    /// Whether a previous agent started the server.
    pub(super) fn is_adopted(&self) -> bool {
        self.child.is_none()
    }

    /// Waits until the process exits, and returns the reason. Cancel safe.
    pub(super) async fn exited(&mut self, log_file: &Path) -> String {
        let how = match &mut self.child {
            Some(child) => match child.wait().await {
                Ok(status) => format!("postgres exited ({status})"),
                Err(error) => format!("could not wait for postgres: {error}"),
            },
            None => {
                self.process.gone().await;
                "postgres exited".to_owned()
            }
        };
        match last_words(log_file, self.log_from) {
            Some(words) => format!("{how}: {words}"),
            None => how,
        }
    }

    /// Performs a fast shutdown. If that stalls for `timeout`, an immediate shutdown and SIGKILL follow.
    pub(super) async fn stop(&mut self, timeout: Duration) {
        let mut monitor = ServerMonitor::new(&self.data_dir);
        for (signal, wait) in shutdown_steps(timeout) {
            self.process.signal(signal);
            let gone = async {
                match &mut self.child {
                    // A child must be waited for, or it stays a zombie.
                    Some(child) => drop(child.wait().await),
                    None => self.process.gone().await,
                }
            };
            let waited = Wait::new(wait).run(gone, || monitor.observe(), log_progress).await;
            let Err(expired) = waited else { return };
            tracing::warn!(pid = self.process.pid(), "the server did not stop: {expired}");
        }
    }

    /// Like [`Server::stop`], but blocks. Returns immediately if the server has already exited.
    pub(super) fn stop_blocking(&mut self, timeout: Duration) {
        if !shut_down(self.process, &self.data_dir, timeout, log_progress) {
            tracing::warn!(pid = self.process.pid(), "could not stop the server");
        }
        if let Some(child) = &mut self.child {
            // Reaps the zombie.
            let _ = child.try_wait();
        }
    }
}

/// The signals that stop a server, and how long to wait after each.
fn shutdown_steps(timeout: Duration) -> [(Signal, Timeout); 3] {
    let brief = Timeout::Total(IMMEDIATE);
    [(Signal::INT, Timeout::Stall(timeout)), (Signal::QUIT, brief), (Signal::KILL, brief)]
}

pub(super) fn log_progress(activity: &str) {
    tracing::info!("waiting for the server: {activity}");
}

/// Stops a postmaster, blocking. Returns whether it has exited.
fn shut_down(
    process: Process,
    data_dir: &Path,
    timeout: Duration,
    mut report: impl FnMut(&str),
) -> bool {
    let mut monitor = ServerMonitor::new(data_dir);
    shutdown_steps(timeout).into_iter().any(|(signal, wait)| {
        process.signal(signal);
        Wait::new(wait).until(|| !process.is_alive(), || monitor.observe(), &mut report).is_ok()
    })
}

/// Stops a server that a killed agent left on a data directory, and returns its PID if there was one. Blocks.
///
/// # Errors
/// The server does not stop. The error contains its PID.
pub fn stop_leftover(data_dir: &Path, timeout: Duration) -> Result<Option<u32>> {
    stop_reporting(data_dir, timeout, log_progress)
}

/// Like [`stop_leftover`], and reports the progress of the shutdown checkpoint.
///
/// # Errors
/// The server does not stop.
pub fn stop_reporting(
    data_dir: &Path,
    timeout: Duration,
    report: impl FnMut(&str),
) -> Result<Option<u32>> {
    let Some((process, _)) = running(data_dir) else { return Ok(None) };
    let pid = process.pid();
    if shut_down(process, data_dir, timeout, report) {
        return Ok(Some(pid));
    }
    anyhow::bail!("could not stop the PostgreSQL server with PID {pid} on {}", data_dir.display())
}

/// Whether a server runs on a data directory.
pub fn is_running(data_dir: &Path) -> bool {
    running(data_dir).is_some()
}

/// The postmaster on a data directory, if one runs. `postmaster.pid` alone proves nothing: after a crash its pid may
/// belong to any process.
fn running(data_dir: &Path) -> Option<(Process, LockFile)> {
    let lock = LockFile::of_data_dir(data_dir)?;
    Some((lock.postmaster(data_dir)?, lock))
}

/// The postmaster that occupies the configured socket while it runs on an unfinished copy of this node's data. A
/// restore, reseed or upgrade leaves such a server behind when it is killed.
fn running_on_copy(config: &Config) -> Option<Process> {
    let lock = LockFile::of_socket(config)?;
    let name = lock.data_dir.file_name()?;
    let is_copy = name.to_string_lossy().starts_with(data_dir::PARTIAL_COPY);
    lock.postmaster(&config.data_dir.with_file_name(name)).filter(|_| is_copy)
}

/// Messages that sessions log as a consequence of a server exit, and that are never its cause.
const CONSEQUENCES: [&str; 3] =
    ["terminating connection", "connection to client lost", "the database system is"];

/// The reason for the server's exit according to the log after `from`: the last fatal message and its hint.
fn last_words(log_file: &Path, from: u64) -> Option<String> {
    let mut file = std::fs::File::open(log_file).ok()?;
    let length = file.metadata().ok()?.len();
    // The log may have been rotated since then.
    let from = if from > length { 0 } else { from };
    file.seek(SeekFrom::Start(from.max(length.saturating_sub(LOG_TAIL_BYTES)))).ok()?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let said = |line: &str| -> Option<String> {
        ["FATAL:", "PANIC:", "HINT:"].iter().find_map(|level| {
            let (_, message) = line.split_once(level)?;
            let told = !CONSEQUENCES.iter().any(|known| message.trim().starts_with(known));
            told.then(|| message.trim().to_owned())
        })
    };
    let words: Vec<String> = text.lines().filter_map(said).collect();
    let last = words.len().saturating_sub(2);
    (!words.is_empty()).then(|| words[last..].join("; "))
}
