//! Starts a transaction in a database with distributed tables on the owner of its first key.
//!
//! BEGIN names no key, so the router responds to it, and sends it to a server when the next request has arrived.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use synapsedb_pg::sql::traits::Traits;

use super::{Checkout, Session};
use crate::config::PoolMode;
use crate::servers::account::add;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::session_entry::LOOK;
use crate::session::shards::request::{REQUEST_BYTES_MAX, Request};
use crate::session::statements;
use crate::wire::messages::{Failure, second_text};
use crate::wire::request::{Extent, extent, messages_of};

/// How long BEGIN waits for the next request. This limits the effect on `now()` and on timeouts.
const BEGIN_DELAY_MAX: Duration = Duration::from_millis(100);

impl Session {
    /// Checks out a connection at the write endpoint.
    pub(super) async fn check_out_at_owner(
        &mut self,
        follows_parse: bool,
    ) -> Result<Checkout, Failure> {
        // A client that has just prepared its BEGIN will also block its thread to prepare the next statement, which
        // must then not wait for a connection.
        let is_first_use = follows_parse && self.client.inbox.first() == Some(&b'B');
        if is_first_use || !self.respond_to_begin() {
            return self.check_out_for_first_key().await;
        }
        let next = std::future::poll_fn(|cx| self.poll_next_request(cx));
        drop(tokio::time::timeout(BEGIN_DELAY_MAX, next).await);
        if self.context.is_held_by_move() {
            self.shards.await_shard_move(&self.context).await;
        }
        self.settings.placeholders.examine_after_begin(&self.statements, &self.client.inbox);
        let checkout = self.begin_on_owner().await;
        checkout.inspect_err(|_| self.client.responder.abort())
    }

    async fn check_out_for_first_key(&mut self) -> Result<Checkout, Failure> {
        let request = Request::of(&self.statements, &self.client.inbox);
        let shard = request
            .and_then(|request| self.shards.first_shard(&self.context, &self.routing, request));
        self.shards.note_start(shard.is_some());
        self.routing.reading.shard = self.context.database_id().zip(shard);
        let checkout = self.check_out_routed().await;
        self.routing.reading.shard = None;
        checkout
    }

    /// Responds to the waiting request and returns true, if it is a plain BEGIN that the client waits for.
    fn respond_to_begin(&mut self) -> bool {
        let input = &self.client.inbox[..];
        if extent(input, REQUEST_BYTES_MAX) != Extent::Whole(input.len())
            || !Request::of(&self.statements, input).is_some_and(|request| request.is_begin())
            || !matches!(
                self.context.account.pooling.get().mode,
                PoolMode::Auto | PoolMode::Transaction
            )
            || self.context.account.is_held()
            || self.context.entry.subscriber.get().is_some()
            || self.settings.effects.is_deferred()
        {
            return false;
        }
        let Some(responses) = messages_of(input).map(response).collect::<Option<Vec<_>>>() else {
            return false;
        };
        self.client.unsent.extend(responses.concat());
        for (tag, body) in messages_of(&self.client.inbox.take()) {
            match (tag, body) {
                (b'P', [_, parse @ ..]) => {
                    _ = self
                        .statements
                        .unnamed
                        .parse(parse, || Traits::of(statements::text(parse)).flags)
                }
                (b'Q', _) => self.statements.unnamed.clear(),
                _ => {}
            }
        }
        add(&self.context.account.counters.cycles, 1);
        true
    }

    /// Waits for the client's next request. A lost client is left for the relay to detect.
    fn poll_next_request(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while ready!(self.client.poll_flush(cx)).is_ok()
            && extent(&self.client.inbox, REQUEST_BYTES_MAX) == Extent::Partial
        {
            match self.client.buffer_input(&self.context, cx) {
                Ok(true) => {}
                Ok(false) => return Poll::Pending,
                Err(_) => break,
            }
        }
        Poll::Ready(())
    }

    async fn begin_on_owner(&mut self) -> Result<Checkout, Failure> {
        let mut checkout = self.check_out_for_first_key().await?;
        if self.begin(&mut checkout.server).await.is_err() {
            // The connection may have been lost while it was idle.
            self.close_checkout(checkout);
            self.routing.leave_home(&self.context, &self.shards);
            checkout = self.check_out_for_first_key().await?;
            if let Err(error) = self.begin(&mut checkout.server).await {
                let message = format!(
                    "could not start the transaction on node {}: {error}",
                    checkout.server.node()
                );
                self.close_checkout(checkout);
                return Err(Failure { sqlstate: "40001", message, hint: LOOK.to_owned() });
            }
        }
        self.client.retry.forbid();
        self.client.inbox.set_fresh(true);
        Ok(checkout)
    }

    async fn begin(&mut self, server: &mut Connection) -> Result<(), QueryError> {
        if self.settings.effects.is_due_on(&self.context.worker, server.node()) {
            self.settings.effects.prepare(&self.context, server).await?;
        }
        server.ask("begin").await?;
        let traits = self.context.worker.traits(b"begin");
        self.moves.history.note(b"begin", traits);
        self.settings.add_traits(traits);
        Ok(())
    }
}

/// The server's response to a message of a BEGIN; `None` if the message has further effects or may be invalid.
fn response((tag, body): (u8, &[u8])) -> Option<&'static [u8]> {
    Some(match (tag, body) {
        (b'Q', _) => b"C\0\0\0\x0aBEGIN\0Z\0\0\0\x05T",
        (b'P', [0, text @ .., 0, 0, 0]) if text.len() <= "begin;".len() => b"1\0\0\0\x04",
        (b'B', _) => {
            let parameters = after_format(body.get(second_text(body)?.len() + 2..)?)?;
            after_format(parameters.strip_prefix(&[0, 0])?).filter(|rest| rest.is_empty())?;
            b"2\0\0\0\x04"
        }
        (b'D', [b'S', 0]) => b"t\0\0\0\x06\0\0n\0\0\0\x04",
        (b'D', [b'P', 0]) => b"n\0\0\0\x04",
        (b'E', _) => b"C\0\0\0\x0aBEGIN\0",
        (b'S', _) => b"Z\0\0\0\x05T",
        _ => return None,
    })
}

/// Skips a list of at most one format code.
fn after_format(bytes: &[u8]) -> Option<&[u8]> {
    match bytes {
        [0, 0, rest @ ..] | [0, 1, 0, 0 | 1, rest @ ..] => Some(rest),
        _ => None,
    }
}
