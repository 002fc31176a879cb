//! A node's PostgreSQL server that stands still while its agent runs.

use rustix::process::Signal;

use super::Node;
use crate::process;

/// The processes, which go on when this is dropped.
struct Frozen(Vec<u32>);

impl Node {
    /// Stops the postmaster and all its sessions (SIGSTOP), until the answer is dropped.
    ///
    /// # Panics
    /// When no server runs.
    pub async fn freeze_postgres(&self) -> impl Drop + use<> {
        let sessions = self.agent_server().rows("select pid from pg_stat_activity").await;
        let sessions = sessions.iter().filter_map(|pid| pid.parse().ok());
        let all: Vec<_> = process::postmaster(&self.pgdata()).into_iter().chain(sessions).collect();
        all.iter().for_each(|pid| process::send(*pid, Signal::STOP));
        Frozen(all)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.0.iter().for_each(|pid| process::send(*pid, Signal::CONT));
    }
}
