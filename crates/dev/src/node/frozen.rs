//! Freezes a node's PostgreSQL server while its agent runs.

use rustix::process::Signal;

use super::{KILL_TIMEOUT, Node};
use crate::process;

/// The frozen processes, which resume on drop.
pub struct Frozen(Vec<u32>);

impl Node {
    /// Stops the postmaster and all its sessions (SIGSTOP), until the returned value is dropped.
    ///
    /// # Panics
    /// When no server runs.
    pub async fn freeze_postgres(&self) -> Frozen {
        let sessions = self.agent_server().rows("select pid from pg_stat_activity").await;
        let sessions = sessions.iter().filter_map(|pid| pid.parse().ok());
        let all: Vec<_> = process::postmaster(&self.pgdata()).into_iter().chain(sessions).collect();
        Frozen::stop(all)
    }
}

impl Frozen {
    pub(crate) fn stop(pids: Vec<u32>) -> Self {
        pids.iter().for_each(|pid| process::send(*pid, Signal::STOP));
        Self(pids)
    }

    /// Resumes only the postmaster, as the kernel does when its agent dies.
    pub fn resume_postmaster(&self) {
        self.0.iter().take(1).for_each(|pid| process::send(*pid, Signal::CONT));
    }

    /// Kills the processes, so that they never run the statements that they have received meanwhile.
    ///
    /// # Panics
    /// If one of them does not exit.
    pub fn kill(mut self) {
        let all = std::mem::take(&mut self.0);
        all.iter().for_each(|pid| process::send(*pid, Signal::KILL));
        for pid in all {
            assert!(process::wait_gone(pid, KILL_TIMEOUT), "process {pid} outlived SIGKILL");
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.0.iter().for_each(|pid| process::send(*pid, Signal::CONT));
    }
}
