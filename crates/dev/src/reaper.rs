//! Kills a test's processes if the test process exits without doing so: after a panic, Ctrl-C or SIGKILL.
//!
//! A small shell process in its own group reads from a pipe whose other end only this process holds, so end of file
//! means that this process has exited. This also works where destructors and exit handlers do not run.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;

/// The reaper's script: it waits for the end of its input, and then kills the registered processes.
const SCRIPT: &str = include_str!("reaper.sh");

/// The process that outlives the test process.
#[derive(Debug)]
pub struct Reaper {
    child: Mutex<Option<(Child, ChildStdin)>>,
}

impl Reaper {
    /// Starts the reaper for the cluster in the directory `data`.
    ///
    /// # Errors
    /// When no shell can be started.
    pub fn start(data: &Path) -> Result<Self> {
        let mut child = Command::new("sh")
            .args(["-c", SCRIPT])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/")
            .process_group(0)
            .spawn()
            .context("start the process that ends the cluster of a test")?;
        let pipe = child.stdin.take().context("the pipe to the reaper")?;
        let reaper = Self { child: Mutex::new(Some((child, pipe))) };
        reaper.tell(&format!("data {}", data.display()));
        Ok(reaper)
    }

    /// Registers an agent that was started.
    pub fn started(&self, pid: u32) {
        self.tell(&format!("agent {pid}"));
    }

    /// Unregisters an agent that has exited, because its PID may be reused.
    pub fn ended(&self, pid: u32) {
        self.tell(&format!("gone {pid}"));
    }

    /// Registers an nftables table that is about to be created.
    pub fn table(&self, name: &str) {
        self.tell(&format!("table {name}"));
    }

    /// Registers a control group that was created.
    pub fn group(&self, folder: &Path) {
        self.tell(&format!("group {}", folder.display()));
    }

    /// Registers a network namespace that is about to be created. Its processes are killed when it is removed.
    pub fn namespace(&self, name: &str) {
        self.tell(&format!("namespace {name}"));
    }

    /// Names a second directory to remove.
    pub fn directory(&self, directory: &Path) {
        self.tell(&format!("directory {}", directory.display()));
    }

    /// Keeps the data for inspection.
    pub fn keep(&self) {
        self.tell("keep");
    }

    /// Notifies the reaper that everything has been stopped cleanly, so no cleanup is needed.
    pub fn finish(&self) {
        self.tell("done");
        self.clean_up();
    }

    /// Cleans up as if this process had been killed, and waits for that.
    pub fn clean_up(&self) {
        let taken = self.child.lock().take();
        if let Some((mut child, pipe)) = taken {
            drop(pipe);
            let _ = child.wait();
        }
    }

    fn tell(&self, line: &str) {
        let mut child = self.child.lock();
        if let Some((_, pipe)) = child.as_mut() {
            // Without its reaper, a test merely leaves processes and data behind if it is killed.
            let _ = writeln!(pipe, "{line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When the test process dies, the pipe closes without a completion message.
    #[test]
    fn closing_the_pipe_kills_the_processes_and_removes_the_data() -> Result<()> {
        let folder = tempfile::tempdir()?.keep();
        let reaper = Reaper::start(&folder)?;
        let (mut agent, mut ended) = (sleeper()?, sleeper()?);
        reaper.started(agent.id());
        reaper.started(ended.id());
        reaper.ended(ended.id());
        drop(reaper);
        let status = crate::process::wait_exit(&mut agent, std::time::Duration::from_secs(20));
        assert!(status.is_some_and(|status| !status.success()));
        for _ in 0..200 {
            if !folder.exists() {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        assert!(!folder.exists(), "{} is left", folder.display());
        assert!(ended.try_wait()?.is_none(), "a process that was taken back was ended");
        ended.kill()?;
        ended.wait()?;
        Ok(())
    }

    fn sleeper() -> Result<Child> {
        Ok(Command::new("sleep").arg("60").process_group(0).spawn()?)
    }
}
