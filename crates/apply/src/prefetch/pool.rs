//! Distributes batches among sessions, which are opened on demand and closed when they are idle.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::extra_sessions::Use;
use tokio::task::JoinSet;
use tokio_postgres::error::SqlState;

use super::batch::{Batch, Queue};
use super::connection::Connection;

/// How long an unused session stays open.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// The pause of all lookups after one was refused a lock.
const LOCK_PAUSE: Duration = Duration::from_millis(100);
/// The pause before further logins after one has failed.
const LOGIN_PAUSE: Duration = Duration::from_secs(1);
/// The limit on concurrent logins, which would otherwise take the CPU time that the first lookups need.
const LOGINS_MAX: usize = 4;

/// The prefetch sessions of one origin. Dropping the pool closes them.
pub(super) struct Pool<'a> {
    recent: &'a Arc<RecentWrites>,
    origin: NodeId,
    /// The most recently used session is last.
    idle: Vec<(Connection, Instant)>,
    opening: JoinSet<synapsedb_pg::Result<Connection>>,
    running: JoinSet<(Connection, Batch, Result<(), tokio_postgres::Error>)>,
    next_lookup: Instant,
    next_login: Instant,
}

impl<'a> Pool<'a> {
    pub(super) fn new(recent: &'a Arc<RecentWrites>, origin: NodeId) -> Self {
        let (opening, running, now) = (JoinSet::new(), JoinSet::new(), Instant::now());
        Self {
            recent,
            origin,
            idle: Vec::new(),
            opening,
            running,
            next_lookup: now,
            next_login: now,
        }
    }

    /// Starts batches in the idle sessions, and opens sessions for the remaining batches.
    pub(super) fn dispatch(&mut self, queue: &mut Queue) {
        let (node, now) = (&self.recent.node, Instant::now());
        let budget = &node.scope.server.extra_sessions;
        self.idle.retain(|(connection, since)| {
            !connection.is_closed() && now < *since + IDLE_MAX && !budget.is_exceeded()
        });
        if now < self.next_lookup {
            return;
        }
        let count = queue.len().min(self.idle.len());
        let sessions = self.idle.drain(self.idle.len() - count..);
        for (batch, (mut connection, _)) in queue.drain(..count).zip(sessions) {
            self.running.spawn(async move {
                let result = connection.run(&batch).await;
                (connection, batch, result)
            });
        }
        let room = node.config.prefetch_sessions_max.saturating_sub(self.running.len());
        while now >= self.next_login
            && self.opening.len() < queue.len().min(room).min(LOGINS_MAX)
            && let Some(permit) = budget.try_reserve(Use::Prefetch)
        {
            self.opening.spawn(Connection::open(self.recent.clone(), self.origin, permit));
        }
    }

    /// Waits until a login or a lookup has ended. Cancel safe.
    pub(super) async fn wait(&mut self, queue: &mut Queue) -> Result<()> {
        tokio::select! {
            Some(opened) = self.opening.join_next() => match opened? {
                Ok(connection) => self.idle.push((connection, Instant::now())),
                Err(error) => {
                    self.report(&error);
                    self.next_login = Instant::now() + LOGIN_PAUSE;
                }
            },
            Some(ended) = self.running.join_next() => {
                let (connection, batch, result) = ended?;
                self.idle.push((connection, Instant::now()));
                if let Err(error) = result {
                    self.handle_failure(batch, error, queue);
                } else {
                    self.recent.node.metrics.prefetched_keys.inc_by(batch.keys);
                }
            }
            else => std::future::pending::<()>().await,
        }
        Ok(())
    }

    fn handle_failure(&mut self, batch: Batch, error: tokio_postgres::Error, queue: &mut Queue) {
        if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
            self.next_lookup = Instant::now() + LOCK_PAUSE;
            queue.push_front(batch);
        } else {
            batch.lookup.has_failed.store(true, Ordering::Relaxed);
        }
        self.report(&error.into());
    }

    fn report(&self, error: &synapsedb_pg::Error) {
        self.recent.node.metrics.prefetch_failures.inc();
        tracing::debug!(origin = %self.origin, "could not prefetch: {error}");
    }
}
