//! Pauses and resumes the server process that reads the WAL for the agent.

use rustix::process::Signal;

use super::Node;
use crate::process;

impl Node {
    /// Pauses (SIGSTOP) the server process that reads the WAL for the agent, so that nothing more is decoded.
    ///
    /// # Panics
    /// When no such process exists.
    pub async fn pause_decoding(&self) {
        process::pause(self.walsender().await);
    }

    /// Resumes the server process that reads the WAL for the agent.
    ///
    /// # Panics
    /// When no such process exists.
    pub async fn resume_decoding(&self) {
        process::send(self.walsender().await, Signal::CONT);
    }

    async fn walsender(&self) -> u32 {
        let sql = "select active_pid from pg_replication_slots where active and database = current_database()";
        let pids = self.rows(sql).await;
        let [pid] = &pids[..] else { panic!("node {} has {} of them", self.number, pids.len()) };
        pid.parse().unwrap_or_else(|_| panic!("no process id: {pid}"))
    }
}
