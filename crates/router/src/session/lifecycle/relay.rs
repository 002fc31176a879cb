//! Relays bytes between a client and its server connection until no request is in progress or an error occurs.

use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use super::{Checkout, Session};
use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::servers::connection::Connection;
use crate::servers::session_entry::EndRequest;
use crate::session::stop_reason::StopReason;
use crate::session::upstream;
use crate::wire::messages::{HEADER_BYTES, header};

fn lost(error: io::Error) -> StopReason {
    StopReason::ServerLost(error.to_string())
}

impl Session {
    /// Relays in both directions until there is a reason to stop.
    pub(super) fn poll_relay(
        &mut self,
        cx: &mut Context<'_>,
        checkout: &mut Checkout,
    ) -> Poll<StopReason> {
        let server = &mut *checkout.server;
        loop {
            if let Some(end) = self.context.entry.told(cx).filter(|_| !self.is_ending()) {
                return Poll::Ready(StopReason::Interrupted(end));
            }
            // Neither a COMMIT nor its response is forwarded while another node may be accepting writes.
            if self.context.route().to == Endpoint::Write
                && !self.may_write_on(server, &mut checkout.generation)
            {
                self.context.entry.stalled.update(|since| since.or_else(|| Some(Instant::now())));
                return Poll::Pending;
            }
            self.context.entry.stalled.set(None);
            if !server.is_start_confirmed && self.context.route().to == Endpoint::Write {
                return Poll::Ready(StopReason::UnconfirmedStart);
            }
            if let Some(reason) = self.module_interrupts(cx) {
                return Poll::Ready(reason);
            }
            // After a global commit, the connection is released before the next request is read.
            let has_responded = self.commit.scope.take_responded();
            let up = match if has_responded { Ok(true) } else { self.poll_up(cx, server) } {
                Ok(progress) => progress,
                Err(reason) => return Poll::Ready(reason),
            };
            let down = match self.poll_down(cx, server) {
                Ok(progress) => progress,
                Err(reason) => return Poll::Ready(reason),
            };
            if let Some(reason) = self.module_continues_request() {
                return Poll::Ready(reason);
            }
            self.commit.wrapper.send_end(&mut self.client.inbox, server);
            if self.commit.scope.finishes_probe(server) {
                self.client.inbox.set_fresh(true);
            }
            if server.expected.releases_client() {
                self.client.continue_request();
            }
            if self.commit.leaves_open(&self.context, server) {
                return Poll::Ready(StopReason::LeftOpen);
            }
            if self.client.pacing.must_rerun() && self.is_quiet(server) {
                return Poll::Ready(StopReason::Rerun);
            }
            if self.is_quiet(server)
                && (self.is_ending()
                    || server.is_bracketed
                    || self.settings.is_used()
                        && (self.may_release() && !self.awaits_long_message()
                            || self.completion.ready.is_held()))
            {
                return Poll::Ready(StopReason::Quiet);
            }
            if !up && !down {
                return Poll::Pending;
            }
        }
    }

    /// Whether the permit covers the connection's transaction, which began in `generation`.
    fn may_write_on(&self, server: &Connection, generation: &mut Option<u64>) -> bool {
        let (cluster, database, node) =
            (self.context.cluster(), &self.context.account.database, server.node());
        if !cluster.may_write_at(database, node) {
            return false;
        }
        let current = cluster.permit.generation();
        let is_covered = generation.is_none_or(|began| began == current)
            || server.status == b'I' && server.is_quiet()
            || cluster.is_owner(&cluster.state.borrow(), database, node);
        if is_covered {
            *generation = Some(current);
        } else if !self.is_ending() {
            self.context.entry.tell(EndRequest::PrimaryChanged(Some(node)));
        }
        is_covered
    }

    /// Whether no request is in progress and no transaction is open.
    pub(super) fn is_quiet(&self, server: &Connection) -> bool {
        server.status == b'I'
            && self.client.inbox.is_between_requests()
            && !self.client.inbox.is_fresh()
            && !self.commit.scope.is_probing()
            && server.is_quiet()
    }

    /// Whether more of a long message must arrive before it is examined. A session without a server reads no more.
    fn awaits_long_message(&self) -> bool {
        let inbox = &self.client.inbox;
        inbox.len() >= self.context.worker.query_bytes_max()
            && matches!(header(inbox), Ok(Some((_, length))) if inbox.len() < HEADER_BYTES + length)
    }

    /// Forwards client input, and returns whether it made progress. Unprocessed input survives a lost server.
    fn poll_up(
        &mut self,
        cx: &mut Context<'_>,
        server: &mut Connection,
    ) -> Result<bool, StopReason> {
        if !self.may_go_up(cx, server)? {
            return Ok(false);
        }
        let worker = Rc::clone(&self.context.worker);
        let mut spliced = worker.spliced.borrow_mut();
        spliced.clear();
        if !self.client.inbox.is_passing() && self.client.holds_back(&self.commit, server) {
            let has_room = self.client.inbox.len() < worker.query_bytes_max();
            return Ok(has_room
                && self.client.buffer_input(&self.context, cx).map_err(StopReason::ClientLost)?);
        }
        let must_catch_up = self.routing.must_catch_up(&self.client.inbox, server);
        let may_wait = || self.is_quiet(server) || self.routing.must_refresh && server.is_quiet();
        if must_catch_up && !may_wait() {
            return Ok(false);
        }
        let left = self.client.pacing.take_backlog();
        let fresh = self.client.inbox.take_fresh() || left;
        if !fresh && (self.is_ending() && self.client.is_between_requests(server)) {
            return Ok(false);
        }
        let mut scratch = worker.scratch.borrow_mut();
        let mut inbox = self.client.inbox.take();
        let mut read = 0;
        if !fresh {
            let polled = self.client.poll_read(&self.context, cx, &mut scratch);
            let Some(more) = polled.map_err(StopReason::ClientLost)? else {
                self.client.inbox.put_back(inbox);
                return Ok(false);
            };
            read = more;
            if !inbox.is_empty() {
                inbox.extend_from_slice(&scratch[..read]);
            }
        }
        if must_catch_up {
            if inbox.is_empty() {
                inbox.extend_from_slice(&scratch[..read]);
            }
            self.client.inbox.put_back(inbox);
            return Err(StopReason::MustCatchUp);
        }
        let data = if inbox.is_empty() { &scratch[..read] } else { &inbox[..] };
        self.settings.note_use();
        let Self { context, client, split, commit, .. } = self;
        let first = fresh.then_some(data);
        client.keep_for_retry(context, split, commit, server, first, &scratch[..read]);
        let upstream::Output { onward, used, stop } =
            upstream::forward(self.planner(server), data, &mut spliced)
                .map_err(StopReason::Violation)?;
        let sent = server.io.send(cx, onward, &mut server.unsent);
        if inbox.is_empty() {
            self.client.inbox.push(&data[used..]);
        } else {
            self.client.inbox.put_back_rest(inbox, used);
        }
        sent.map_err(lost)?;
        stop.map_or(Ok(true), Err)
    }

    /// Whether there may be input to forward to the server, and buffer space for it.
    fn may_go_up(&self, cx: &mut Context<'_>, server: &mut Connection) -> Result<bool, StopReason> {
        if !server.unsent.is_empty() || server.io.holds_back() {
            match server.io.poll_unsent(cx, &mut server.unsent) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => return Err(lost(error)),
                Poll::Pending => return Ok(false),
            }
        }
        Ok(self.client.has_input(cx))
    }

    /// Forwards server input, and returns whether it made progress.
    fn poll_down(
        &mut self,
        cx: &mut Context<'_>,
        server: &mut Connection,
    ) -> Result<bool, StopReason> {
        let client_lost = |error: io::Error| {
            tracing::debug!("lost the client connection: {error}");
            StopReason::ClientLost(EndedBy::ClientLost)
        };
        if self.client.poll_flush(cx).map_err(client_lost)?.is_pending() {
            return Ok(false);
        }
        let Poll::Ready(resumes) = self.commit.warnings.poll_confirmation(cx) else {
            return Ok(false);
        };
        let Poll::Ready(is_published) = self.completion.publication.poll(cx) else {
            return Ok(false);
        };
        let resumes = self.module_resumes_input() || resumes || is_published;
        if !resumes && server.io.poll_readable(cx).is_pending() {
            return Ok(false);
        }
        let worker = Rc::clone(&self.context.worker);
        let mut spliced = worker.spliced.borrow_mut();
        spliced.clear();
        let mut scratch = worker.scratch.borrow_mut();
        let read = match server.io.poll_take(cx, &mut scratch) {
            Poll::Ready(Ok(0)) => {
                return Err(StopReason::ServerLost("the server closed the connection".to_owned()));
            }
            Poll::Ready(Ok(read)) => read,
            Poll::Ready(Err(error)) => return Err(lost(error)),
            Poll::Pending if resumes => 0,
            Poll::Pending => return Ok(false),
        };
        let mut inbox = std::mem::take(&mut server.inbox);
        if !inbox.is_empty() {
            inbox.extend_from_slice(&scratch[..read]);
        }
        let data = if inbox.is_empty() { &scratch[..read] } else { &inbox[..] };
        let taken = self
            .downstream()
            .take(server, data, &mut spliced)
            .map_err(|error| StopReason::ServerLost(error.to_string()))?;
        let (used, refusal) = (taken.used, taken.refusal);
        // The client receives nothing of a request that will run again.
        let onward = if self.client.pacing.must_rerun() { &[] } else { taken.onward };
        self.client.note_response(&self.context, onward.len());
        if !self.commit.requests.keeps_back(onward, &mut self.client.unsent) {
            self.client.send(cx, onward).map_err(client_lost)?;
        }
        server.inbox.extend_from_slice(&data[used..]);
        refusal.map_or(Ok(true), |failure| Err(StopReason::Violation(failure)))
    }
}
