//! The connections of one schedule, each of which can have a pending request.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use synapsedb_pg::{Config, conn};

use super::history::Outcome;
use super::lock_monitor::LockMonitor;
use super::schedule::{Bindings, SESSIONS};
use crate::differential::clients::connection::{Connection, Response, Status};
use crate::differential::clients::schedule::parse_request;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

type PendingRequest = LocalBoxFuture<'static, (usize, Connection, Result<Response>)>;

pub(super) struct Sessions<'a> {
    monitor: &'a LockMonitor,
    application: String,
    /// A pending request owns its connection.
    connections: Vec<Option<Connection>>,
    process_ids: Vec<u32>,
    pending: FuturesUnordered<PendingRequest>,
}

impl<'a> Sessions<'a> {
    /// Opens the connections. The login's application name must be unique.
    pub(super) async fn connect(login: Config, monitor: &'a LockMonitor) -> Result<Self> {
        let (mut connections, mut process_ids) = (Vec::new(), Vec::new());
        for _ in 0..SESSIONS {
            let wire = conn::Connection::connect(&login, false).await?;
            process_ids.push(wire.backend_pid());
            connections.push(Some(Connection::new(wire)));
        }
        let application = login.application_name.clone();
        Ok(Self {
            monitor,
            application,
            connections,
            process_ids,
            pending: FuturesUnordered::new(),
        })
    }

    /// Returns the session's transaction status, or `None` while a request is pending.
    pub(super) fn status(&self, session: usize) -> Option<Status> {
        self.connections[session].as_ref().map(|connection| connection.status)
    }

    pub(super) fn is_pending(&self, session: usize) -> bool {
        self.connections[session].is_none()
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Whether two transactions are in progress, so that one can wait for the other.
    pub(super) fn can_block(&self) -> bool {
        (0..SESSIONS).filter(|session| self.status(*session) != Some(Status::Idle)).count() > 1
    }

    /// Queues one request for each line. They are sent when the caller next waits for a response.
    pub(super) fn send(&mut self, session: usize, lines: &str, bindings: Bindings) -> Result<()> {
        let mut messages = Vec::new();
        for request in bindings.apply(lines).lines() {
            messages.extend(parse_request(request)?);
        }
        let mut connection = self.connections[session].take().context("the session is busy")?;
        let request = async move {
            let response = connection.request(&messages).await;
            (session, connection, response)
        };
        self.pending.push(request.boxed_local());
        Ok(())
    }

    /// Returns the next response and its session. This is cancel safe.
    pub(super) async fn receive(&mut self) -> Result<(usize, Outcome)> {
        let next = tokio::time::timeout(RESPONSE_TIMEOUT, self.pending.next()).await;
        let (session, connection, response) =
            next.context("the request timed out")?.context("no request is pending")?;
        self.connections[session] = Some(connection);
        Ok((session, Outcome::new(response?)))
    }

    /// Like [`Sessions::receive`], but returns `None` as soon as this number of requests wait for locks.
    pub(super) async fn receive_unless_blocked(
        &mut self,
        waiters: usize,
    ) -> Result<Option<(usize, Outcome)>> {
        let (monitor, application) = (self.monitor, self.application.clone());
        let can_block = self.can_block();
        tokio::select! {
            biased;
            response = self.receive() => response.map(Some),
            blocked = monitor.await_waiters(&application, waiters), if can_block => blocked.map(|()| None),
        }
    }

    /// Cancels a request that waits for a lock. The session must be connected directly to a single server.
    pub(super) async fn cancel(&self, session: usize) -> Result<()> {
        let sql = format!("select pg_cancel_backend({})", self.process_ids[session]);
        self.monitor.rows(&sql).await.map(drop)
    }
}
