//! Direct sessions that inspect one side of the comparison: the plain server, or all servers of the cluster.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use futures_util::future::try_join_all;

use crate::client::{Server, Session};
use crate::differential::failure::{Failure, Symptom, row_difference};
use crate::differential::sandbox::query;
use crate::eventually::try_eventually;

/// The time allowed for a response, or for an asynchronous effect.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Servers(Vec<Session>);

impl Servers {
    /// Connects when each server has the schema and the default settings.
    pub(super) async fn connect(servers: &[Server]) -> Result<Self> {
        let mut sessions = Vec::new();
        for server in servers {
            let is_installed =
                async || server.shows(include_str!("sql/installed.sql"), &["t"]).await;
            try_eventually(TIMEOUT, is_installed).await.map_err(|reason| anyhow!(reason))?;
            let session = server.try_session().await?;
            query(&session, include_str!("sql/inspection.sql")).await?;
            sessions.push(session);
        }
        Ok(Self(sessions))
    }

    /// Returns the rows of all servers together.
    pub(super) async fn rows(&self, sql: &str) -> Result<Vec<String>> {
        Ok(try_join_all(self.0.iter().map(|session| query(session, sql))).await?.concat())
    }

    /// Waits until all servers together return these rows.
    pub(super) async fn await_rows(&self, sql: &str, expected: &[String]) -> Result<(), Failure> {
        poll(expected, async || self.rows(sql).await).await
    }

    /// Waits until each server returns these rows.
    pub(super) async fn await_copies(&self, sql: &str, expected: &[String]) -> Result<(), Failure> {
        for session in &self.0 {
            poll(expected, async || query(session, sql).await).await?;
        }
        Ok(())
    }
}

/// Compares the rows of the plain server and of the cluster, in any order.
pub(super) fn require_equal(expected: &[String], actual: &[String]) -> Result<(), Failure> {
    match row_difference(("the plain server", expected), ("the cluster", actual)) {
        Some(detail) => Err(Failure { symptom: Symptom::Results, detail }),
        None => Ok(()),
    }
}

async fn poll(
    expected: &[String],
    rows: impl AsyncFn() -> Result<Vec<String>>,
) -> Result<(), Failure> {
    let start = Instant::now();
    loop {
        let result = require_equal(expected, &rows().await?);
        if result.is_ok() || start.elapsed() > TIMEOUT {
            return result;
        }
        tokio::time::sleep(start.elapsed() / 2).await;
    }
}
