//! A local process that need not be a child of this one. It is identified by PID and start time, so that a reused PID
//! is never mistaken for it.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use synapsedb_pg::readiness::watch;
use tokio::io::Interest;

/// The polling interval for a process that is not a child.
const POLL: Duration = Duration::from_millis(50);
/// Fields of `/proc/<pid>/stat`.
const PARENT: usize = 4;
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

/// The path of this executable, even if the file was replaced while it was running.
pub fn own_program() -> Result<PathBuf> {
    let path =
        std::env::current_exe().context("could not locate the executable of this process")?;
    let text = path.to_string_lossy();
    Ok(text.strip_suffix(" (deleted)").map(PathBuf::from).unwrap_or(path.clone()))
}

/// A process that was alive when this value was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pid: u32,
    /// Clock ticks from boot to its start.
    started: u64,
}

impl Process {
    /// The running process with this PID.
    pub fn find(pid: u32) -> Option<Self> {
        started(pid).map(|started| Self { pid, started })
    }

    /// The PID.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Whether the process is still running. A zombie is not.
    pub fn is_alive(&self) -> bool {
        started(self.pid) == Some(self.started)
    }

    /// Whether a signal has stopped the process. A stop by a debugger does not count.
    pub fn is_stopped(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('T'))
    }

    /// The earliest of its children that is still alive.
    pub fn oldest_child(&self) -> Option<Self> {
        self.children().into_iter().min_by_key(|child| (child.started, child.pid))
    }

    /// The child processes that are still alive.
    pub fn children(&self) -> Vec<Self> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(|pid| stat_field(*pid, PARENT) == Some(self.pid.into()))
            .filter_map(Self::find)
            .collect()
    }

    /// The process's command line, or the title with which it has replaced the command line.
    pub fn title(&self) -> String {
        let bytes = std::fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\0', " ").trim().to_owned()
    }

    /// The CPU time that it has used, in clock ticks.
    pub fn cpu_ticks(&self) -> Option<u64> {
        Some(stat_field(self.pid, USER_TIME)? + stat_field(self.pid, SYSTEM_TIME)?)
    }

    /// A path from which the process's executable can be read, even after the file was replaced.
    pub fn program(&self) -> PathBuf {
        format!("/proc/{}/exe", self.pid).into()
    }

    /// The first 15 bytes of the executable's name.
    pub fn name(&self) -> Option<String> {
        let name = std::fs::read_to_string(format!("/proc/{}/comm", self.pid)).ok()?;
        Some(name.trim().to_owned())
    }

    /// The process's working directory, if this user may see it.
    pub fn working_dir(&self) -> Option<PathBuf> {
        std::fs::read_link(format!("/proc/{}/cwd", self.pid)).ok()
    }

    /// Sends a signal unless the process has exited. Permission errors are ignored, because the caller waits anyway.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| self.is_alive()) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits until the process has exited.
    pub async fn gone(&self) {
        if let Some(end) = self.end().and_then(|end| watch(end, Interest::READABLE).ok()) {
            let _ = end.readable().await;
        }
        // Polling also works if the kernel lacks pidfd support or a sandbox denies it.
        while self.is_alive() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// A descriptor that becomes readable when the process exits.
    fn end(&self) -> Option<OwnedFd> {
        let pid = Pid::from_raw(i32::try_from(self.pid).ok()?)?;
        let end = pidfd_open(pid, PidfdFlags::NONBLOCK).ok()?;
        // Check after opening the descriptor, because the PID may have been reused.
        self.is_alive().then_some(end)
    }

    /// Blocks until the process exits or the timeout expires. Returns whether it has exited.
    pub fn wait_gone(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.is_alive() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(POLL);
        }
        true
    }
}

/// The start time of a running process.
fn started(pid: u32) -> Option<u64> {
    stat_field(pid, START_TIME)
}

/// A field of `/proc/<pid>/stat` of a running process, by its number in proc(5).
fn stat_field(pid: u32, number: usize) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name is in parentheses and may contain anything; the fields after it count from the state (field 3).
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    if matches!(*fields.first()?, "Z" | "X") {
        return None;
    }
    fields.get(number - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn process_exit_is_reported_immediately() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let process = Process::find(child.id()).unwrap();
        assert!(process.end().is_some(), "this kernel tells of ends");
        let gone = tokio::spawn(async move { process.gone().await });
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(!gone.is_finished());
        process.signal(Signal::KILL);
        tokio::time::timeout(Duration::from_secs(5), gone).await.unwrap().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_child_process_is_alive_until_it_is_terminated() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let process = Process::find(child.id()).unwrap();
        assert!(process.is_alive());
        assert!(!process.wait_gone(Duration::from_millis(10)));
        process.signal(Signal::TERM);
        assert!(process.wait_gone(Duration::from_secs(5)), "a zombie counts as gone");
        child.wait().unwrap();
        assert!(Process::find(child.id()).is_none());
    }
}
