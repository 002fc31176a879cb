//! Queries the servers for lock waits. Concurrent schedules share the samples.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::try_join_all;
use tokio::sync::Mutex;

use crate::client::{Server, Session};
use crate::differential::sandbox::query;

pub(super) struct LockMonitor {
    sessions: Vec<Session>,
    interval: Duration,
    sample: Mutex<Sample>,
}

struct Sample {
    started_at: Instant,
    /// An application name for each waiting backend.
    waiters: Vec<String>,
}

impl LockMonitor {
    pub(super) async fn connect(servers: &[Server], interval: Duration) -> Result<Self> {
        let sessions = try_join_all(servers.iter().map(Server::try_session)).await?;
        for session in &sessions {
            query(session, "prepare waiters as table differential.lock_waiters").await?;
        }
        let sample = Mutex::new(Sample { started_at: Instant::now(), waiters: Vec::new() });
        Ok(Self { sessions, interval, sample })
    }

    /// Returns when a sample that started after this call has `count` waiters of the application.
    pub(super) async fn await_waiters(&self, application: &str, count: usize) -> Result<()> {
        let start = Instant::now();
        loop {
            let requested_at = Instant::now();
            tokio::time::sleep(self.interval.max(start.elapsed() / 4)).await;
            let mut sample = self.sample.lock().await;
            if sample.started_at <= requested_at {
                let started_at = Instant::now();
                *sample = Sample { started_at, waiters: self.rows("execute waiters").await? };
            }
            if sample.waiters.iter().filter(|name| name.as_str() == application).count() >= count {
                return Ok(());
            }
        }
    }

    /// Returns the rows of all servers together.
    pub(super) async fn rows(&self, sql: &str) -> Result<Vec<String>> {
        Ok(try_join_all(self.sessions.iter().map(|session| query(session, sql))).await?.concat())
    }
}
