//! The pool of the server sessions in which votes run.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_replica::recent::RecentWrites;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::protocol::RETRY_PAUSE;
use crate::replay::VoteSession;

/// How many votes run concurrently. A prepared transaction needs no session.
const SESSIONS_MAX: usize = 24;
/// How long an unused session stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle timeout in an additional database. It is shorter because many databases share the server's connections.
const ADDITIONAL_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks for the exit of a terminated backend.
const EXIT_POLL: Duration = Duration::from_millis(2);

/// See the [module](self).
pub(super) struct VoteSessions {
    idle: Mutex<Vec<(Instant, VoteSession)>>,
    permits: Semaphore,
    /// Held while a session is opened. Opening costs as much as many votes, and a session may become idle meanwhile.
    opening: Semaphore,
}

impl Default for VoteSessions {
    fn default() -> Self {
        Self {
            idle: Mutex::default(),
            permits: Semaphore::new(SESSIONS_MAX),
            opening: Semaphore::new(1),
        }
    }
}

impl VoteSessions {
    pub(super) async fn take(&self, recent: &Arc<RecentWrites>) -> Result<PooledSession<'_>> {
        let permit = self.permits.acquire().await?;
        Ok(PooledSession { pool: self, session: self.open(recent).await?, _permit: Some(permit) })
    }

    /// Returns a session that does not count against the limit, because a vote must not wait for a
    /// session that an open transaction holds.
    pub(super) async fn open(&self, recent: &Arc<RecentWrites>) -> Result<VoteSession> {
        if let Some(session) = self.take_idle() {
            return Ok(session);
        }
        let _opening = self.opening.acquire().await?;
        match self.take_idle() {
            Some(session) => Ok(session),
            None => VoteSession::connect(recent).await,
        }
    }

    /// Lets a session from [`Self::open`] return to the pool.
    pub(super) fn adopt(&self, session: VoteSession) -> PooledSession<'_> {
        PooledSession { pool: self, session, _permit: None }
    }

    fn take_idle(&self) -> Option<VoteSession> {
        std::iter::from_fn(|| self.idle.lock().pop())
            .map(|(_, session)| session)
            .find(|session| !session.is_closed())
    }

    pub(super) fn close_idle(&self, recent: &RecentWrites) {
        let timeout =
            if recent.node.database().is_main() { IDLE_TIMEOUT } else { ADDITIONAL_IDLE_TIMEOUT };
        self.idle.lock().retain(|(since, _)| since.elapsed() < timeout);
    }
}

/// A session that is in use.
pub(super) struct PooledSession<'a> {
    pool: &'a VoteSessions,
    session: VoteSession,
    _permit: Option<SemaphorePermit<'a>>,
}

impl PooledSession<'_> {
    /// Returns a session without an open transaction to the pool.
    pub(super) fn release(self) {
        self.pool.idle.lock().push((Instant::now(), self.session));
    }

    /// Closes the session, and waits until its backend has exited.
    pub(super) async fn terminate(self, recent: &RecentWrites) {
        let pid = self.session.pid();
        drop(self.session);
        terminate(recent, Some(pid)).await;
    }
}

/// Terminates one vote backend, or all of them, and waits for the exit.
pub(super) async fn terminate(recent: &RecentWrites, pid: Option<u32>) {
    let pid = pid.map(i64::from);
    let signal = || async {
        let client = recent.node.shared_sql().await?;
        anyhow::Ok(
            client.query_again(include_str!("sql/terminate_votes.sql"), &[&pid]).await?.len(),
        )
    };
    loop {
        match signal().await {
            Ok(0) => return,
            Ok(_) => tokio::time::sleep(EXIT_POLL).await,
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}

impl Deref for PooledSession<'_> {
    type Target = VoteSession;

    fn deref(&self) -> &VoteSession {
        &self.session
    }
}

impl DerefMut for PooledSession<'_> {
    fn deref_mut(&mut self) -> &mut VoteSession {
        &mut self.session
    }
}
