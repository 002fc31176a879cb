//! The cancel key of a server connection, and tracking of cancel requests in flight.
//!
//! A cancel request interrupts whatever the connection is running when the request arrives. A connection is therefore
//! not reassigned, even to the same client, until all cancel requests for its earlier work have arrived.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Servers;
use super::dial::Address;
use crate::wire::messages;

/// The key that cancels the running statement of a server connection.
#[derive(Debug)]
pub(crate) struct CancelKey {
    /// The number of requests in flight. A lost request counts permanently.
    pending: Cell<u32>,
    pub(crate) address: Rc<Address>,
    /// The body of BackendKeyData: process id and secret.
    pub(crate) data: Bytes,
    /// When the session was opened.
    pub(crate) since: SystemTime,
    is_lost: Cell<bool>,
    arrived: Notify,
}

impl CancelKey {
    /// The process id of the server's session.
    pub(crate) fn pid(&self) -> u32 {
        self.data.first_chunk().map_or(0, |pid| u32::from_be_bytes(*pid))
    }

    pub(crate) fn new(address: Rc<Address>, data: Bytes) -> Self {
        Self {
            pending: Cell::new(0),
            address,
            data,
            since: SystemTime::now(),
            is_lost: Cell::new(false),
            arrived: Notify::new(),
        }
    }

    /// Whether a request may still arrive.
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.get() > 0
    }

    /// Waits until no request is in flight. Returns whether all have arrived; otherwise one may still arrive at any
    /// time.
    pub(crate) async fn settle(&self) -> bool {
        while self.is_pending() && !self.is_lost.get() {
            self.arrived.notified().await;
        }
        !self.is_lost.get()
    }

    /// Sends a cancel request for the connection's running statement. As in PostgreSQL, the result is not reported.
    ///
    /// # Errors
    /// The server is unreachable, or did not respond in time.
    pub(crate) async fn send(&self, servers: &Servers) -> io::Result<()> {
        let way = InFlightGuard::begin(self);
        let patience = Duration::from_millis(servers.config().connect_timeout_ms);
        let sent = timeout(patience, async {
            let mut io = servers.connect(&self.address).await?;
            way.is_sent.set(true);
            io.say(&messages::cancel_request(&self.data)).await?;
            // The server closes the connection after processing the request.
            let closed = io.read(&mut [0; 1]).await;
            way.is_sent.set(false);
            closed
        });
        match sent.await {
            Ok(done) => done.map(drop),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Marks a cancel request as in flight until dropped.
struct InFlightGuard<'a> {
    key: &'a CancelKey,
    /// The server may have received the request without confirming it.
    is_sent: Cell<bool>,
}

impl<'a> InFlightGuard<'a> {
    fn begin(key: &'a CancelKey) -> Self {
        key.pending.set(key.pending.get() + 1);
        Self { key, is_sent: Cell::new(false) }
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if self.is_sent.get() {
            self.key.is_lost.set(true);
        } else {
            self.key.pending.set(self.key.pending.get() - 1);
        }
        self.key.arrived.notify_waiters();
    }
}
