//! Child processes of the fixture and the kernel's information about them. Only processes started here are killed.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

/// How often a process that should exit is polled.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a thread may take to come out of the kernel and stop.
const STOPPED_WITHIN: Duration = Duration::from_secs(10);

/// Runs a command that must succeed, and returns its standard output.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("could not run {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Sends `signal` to the process `pid`; a process that has already exited is not an error.
pub fn send(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // Fails only if the process has exited or belongs to another user, in which case the caller finds it still
        // running.
        let _ = kill_process(pid, signal);
    }
}

/// Pauses a process, and returns once all its threads have stopped. After the signal alone, they keep running until the
/// kernel has woken one of them, which takes a while on a busy machine.
pub fn pause(pid: u32) {
    send(pid, Signal::STOP);
    let stands = |thread: &std::path::Path| {
        // A thread that has ended meanwhile does not run either.
        let stat = std::fs::read_to_string(thread.join("stat")).unwrap_or_default();
        // The preceding name may contain any character.
        stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['T', 't', 'Z', 'X']))
    };
    let end = Instant::now() + STOPPED_WITHIN;
    while Instant::now() < end {
        let threads =
            std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        if threads.into_iter().all(|thread| stands(&thread.path())) {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Whether the process `pid` exists (a zombie does).
pub fn exists(pid: u32) -> bool {
    i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .is_some_and(|pid| test_kill_process(pid) != Err(rustix::io::Errno::SRCH))
}

/// Waits at most `limit` until `pid` has exited, and returns whether it has.
pub fn wait_gone(pid: u32, limit: Duration) -> bool {
    let end = Instant::now() + limit;
    while exists(pid) {
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(PAUSE);
    }
    true
}

/// Waits at most `limit` for a child to exit.
pub fn wait_exit(child: &mut Child, limit: Duration) -> Option<ExitStatus> {
    let end = Instant::now() + limit;
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return Some(status),
            Ok(None) if Instant::now() < end => std::thread::sleep(PAUSE),
            Ok(None) | Err(_) => return None,
        }
    }
}

/// The running postmaster of a data directory. Its PID is the first line of `postmaster.pid`, and its working directory
/// proves that the PID has not been reused by another process.
pub fn postmaster(pgdata: &Path) -> Option<u32> {
    let text = fs::read_to_string(pgdata.join("postmaster.pid")).ok()?;
    let pid: u32 = text.lines().next()?.trim().parse().ok()?;
    let folder = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    (folder == fs::canonicalize(pgdata).ok()?).then_some(pid)
}

/// The resident memory of a process and its peak, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The current resident memory.
    pub now_bytes: u64,
    /// The most that was resident since the start, or since [`reset_peak`].
    pub peak_bytes: u64,
}

/// The resident memory of the process `pid`; `None` when it is gone.
pub fn memory(pid: u32) -> Option<Memory> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
        Some(kilobytes * 1024)
    };
    Some(Memory { now_bytes: field("VmRSS:")?, peak_bytes: field("VmHWM:")? })
}

/// Resets the peak of the process `pid` to its current resident size.
pub fn reset_peak(pid: u32) {
    // Without the permission, the peak covers the whole lifetime of the process, which is never less.
    let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_usage_of_the_current_process_is_reported() {
        let memory = memory(std::process::id());
        assert!(memory.is_some_and(
            |memory| memory.now_bytes > 0 && memory.peak_bytes >= memory.now_bytes / 2
        ));
    }

    #[test]
    fn the_exit_of_a_child_process_is_detected() -> std::io::Result<()> {
        let mut child = std::process::Command::new("sleep").arg("60").spawn()?;
        assert!(exists(child.id()));
        send(child.id(), Signal::TERM);
        assert!(wait_exit(&mut child, Duration::from_secs(10)).is_some());
        assert!(wait_gone(child.id(), Duration::from_secs(1)));
        Ok(())
    }

    #[test]
    fn a_stale_postmaster_pid_file_is_ignored() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        fs::write(folder.path().join("postmaster.pid"), format!("{}\n", std::process::id()))?;
        assert_eq!(postmaster(folder.path()), None);
        Ok(())
    }
}
