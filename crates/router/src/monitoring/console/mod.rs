//! The admin console: a virtual database on all endpoints that accepts PgBouncer's commands.
//!
//! Results have the columns of PgBouncer 1.25 in the same order, followed by additional columns, so that tools for
//! PgBouncer work unchanged. Commands apply to all workers of this agent.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use synapsedb_pg::wire::startup as wire;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Overview;
use crate::config::CONSOLE_DATABASE as DATABASE;
use crate::login::Operator;
use crate::login::limits::Slot;
use crate::metrics::EndedBy;
use crate::servers::session_entry::{Activity, EndRequest, SessionEntry, draining, killed};
use crate::session::worker::Worker;
use crate::wire::messages::violation;
use crate::wire::socket::Socket;

mod command;
mod extended;
mod run;
mod show;
mod sockets;
mod statistics;
mod table;

pub(crate) use show::pool_rows;
pub(crate) use statistics::by_database;

/// The longest message that an operator may send.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;
/// The polling interval of commands that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An operator's session.
pub(crate) struct Console {
    overview: Arc<Overview>,
    worker: Rc<Worker>,
    io: Socket,
    entry: Rc<SessionEntry>,
    /// Whether the operator may run commands that change state.
    may_change: bool,
    _slot: Slot,
    inbox: BytesMut,
    extended: extended::ExtendedState,
}

impl Console {
    pub(crate) fn new(overview: Arc<Overview>, worker: Rc<Worker>, operator: Operator) -> Self {
        let Operator { io, entry, may_change, slot } = operator;
        let (inbox, extended) = (BytesMut::new(), extended::ExtendedState::default());
        Self { overview, worker, io, entry, may_change, _slot: slot, inbox, extended }
    }

    /// Serves the operator until either side ends the session.
    pub(crate) async fn run(mut self) {
        tracing::info!(
            user = self.entry.client.user,
            pid = self.entry.client.pid,
            "console opened"
        );
        let (by, failure) = self.live().await.err().unwrap_or((EndedBy::Client, None));
        self.overview.metrics.ended(by);
        self.worker.sessions.borrow_mut().remove(&self.entry.client.pid);
        let last = failure.map(|failure| failure.fatal()).unwrap_or_default();
        self.io.part(&last, self.worker.farewell()).await;
    }

    async fn live(&mut self) -> Result<(), run::SessionEnd> {
        let lost = |_| (EndedBy::ClientLost, None);
        self.entry.activity.set(Activity::Idle);
        self.send(&self.hello()).await.map_err(lost)?;
        while let Some((tag, body)) = self.next_message().await?.filter(|(tag, _)| *tag != b'X') {
            self.entry.activity.set(Activity::Active);
            let answer = self.answer(tag, &body).await;
            self.entry.activity.set(Activity::Idle);
            self.send(&answer?).await.map_err(lost)?;
        }
        Ok(())
    }

    fn hello(&self) -> BytesMut {
        let mut out = BytesMut::new();
        for (name, value) in [
            ("server_version", concat!("1.25.0/synapsedb-", env!("CARGO_PKG_VERSION"))),
            ("client_encoding", "UTF8"),
            ("server_encoding", "UTF8"),
            ("DateStyle", "ISO"),
            ("TimeZone", "GMT"),
            ("integer_datetimes", "on"),
            ("standard_conforming_strings", "on"),
            ("is_superuser", if self.may_change { "on" } else { "off" }),
            ("session_authorization", self.entry.client.user.as_str()),
        ] {
            wire::parameter_status(&mut out, name, value);
        }
        wire::backend_key_data(&mut out, self.entry.client.pid, &self.entry.secret);
        wire::ready_for_query(&mut out, b'I');
        out
    }

    /// The response to one message. Urgent output has already been sent.
    async fn answer(&mut self, tag: u8, body: &[u8]) -> Result<BytesMut, run::SessionEnd> {
        let mut out = BytesMut::new();
        if tag == b'Q' {
            let text = String::from_utf8_lossy(body.strip_suffix(b"\0").unwrap_or(body));
            match self.carry_out(&text).await? {
                Ok(reply) => reply.put(true, &table::Formats::default(), &mut out),
                Err(failure) => out.extend_from_slice(&failure.error()),
            }
            wire::ready_for_query(&mut out, b'I');
            return Ok(out);
        }
        self.extended_message(tag, body, &mut out).await?;
        Ok(out)
    }

    async fn send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.io.write_all(bytes).await?;
        self.io.flush().await
    }

    /// The next complete message; `None` if the operator has disconnected.
    async fn next_message(&mut self) -> Result<Option<(u8, BytesMut)>, run::SessionEnd> {
        loop {
            if let Some(&[tag, a, b, c, d]) = self.inbox.first_chunk() {
                let length = u32::from_be_bytes([a, b, c, d]) as usize;
                if !(4..=MESSAGE_BYTES_MAX).contains(&length) {
                    let failure = violation(format!("invalid message length {length}"));
                    return Err((EndedBy::Client, Some(failure)));
                }
                if self.inbox.len() > length {
                    let mut message = self.inbox.split_to(length + 1);
                    let body = message.split_off(5);
                    return Ok(Some((tag, body)));
                }
            }
            if !self.read_more().await? {
                return Ok(None);
            }
        }
    }

    /// Reads more input; `false` if the operator has disconnected.
    async fn read_more(&mut self) -> Result<bool, run::SessionEnd> {
        let entry = Rc::clone(&self.entry);
        let told = std::future::poll_fn(|cx| match entry.told(cx) {
            Some(EndRequest::Draining) => {
                std::task::Poll::Ready((EndedBy::Draining, Some(draining())))
            }
            Some(EndRequest::Killed) => std::task::Poll::Ready((EndedBy::Killed, Some(killed()))),
            Some(
                EndRequest::PrimaryChanged(_)
                | EndRequest::Unsound
                | EndRequest::UnconfirmedCommit
                | EndRequest::Deaf
                | EndRequest::Missed,
            )
            | None => std::task::Poll::Pending,
        });
        tokio::select! {
            end = told => Err(end),
            read = self.io.read_buf(&mut self.inbox) => match read {
                Ok(read) => Ok(read > 0),
                Err(_) => Err((EndedBy::ClientLost, None)),
            },
        }
    }
}
