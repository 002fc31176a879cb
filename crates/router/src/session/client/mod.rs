//! The client's connection: its buffered input and output, and the pacing and retrying of its requests.

pub(super) mod connection_loss;
pub(super) mod input_buffer;
mod local_response;
pub(super) mod pacing;
mod retry;
mod skipped_block;

use std::io;
use std::task::{Context, Poll};

use super::commit::CommitState;
use super::context::SessionContext;
use crate::metrics::EndedBy;
use crate::servers::account::add;
use crate::servers::connection::Connection;
use crate::servers::traffic::Flow;
use crate::wire::messages::{Failure, HEADER_BYTES, header};
use crate::wire::socket::Socket;
use input_buffer::InputBuffer;
use local_response::LocalResponder;
use pacing::Pacing;
use retry::RetryBuffer;

/// The byte stream between the router and one client.
pub(crate) struct ClientStream {
    io: Socket,
    pub(super) inbox: InputBuffer,
    /// Output that has not been written to the socket yet.
    pub(super) unsent: Vec<u8>,
    pub(super) pacing: Pacing,
    pub(super) retry: RetryBuffer,
    pub(super) responder: LocalResponder,
    /// The bytes transferred since the previous checkout ended.
    received: u64,
    sent: u64,
}

impl ClientStream {
    pub(super) fn new(io: Socket) -> Self {
        let (inbox, unsent, pacing, retry, responder) = Default::default();
        Self { io, inbox, unsent, pacing, retry, responder, received: 0, sent: 0 }
    }

    pub(super) fn into_socket(self) -> Socket {
        self.io
    }

    pub(super) async fn greet(&mut self, messages: &[u8]) -> io::Result<()> {
        self.io.say(messages).await
    }

    /// Ends a checkout in the traffic statistics.
    pub(super) fn end_flow(&mut self, flow: &Flow) {
        flow.end(std::mem::take(&mut self.received), std::mem::take(&mut self.sent));
    }

    /// Writes the buffered output. Returns whether there was any.
    #[inline]
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if self.unsent.is_empty() && !self.io.holds_back() {
            return Poll::Ready(Ok(false));
        }
        self.io.poll_unsent(cx, &mut self.unsent).map_ok(|()| true)
    }

    /// Records response bytes for the client, after which the request cannot be retried.
    pub(super) fn note_response(&mut self, context: &SessionContext, bytes: usize) {
        if bytes > 0 {
            self.retry.forbid();
        }
        add(&context.account.counters.sent, bytes as u64);
        self.sent += bytes as u64;
    }

    /// Sends `bytes` after the buffered output, and buffers what the socket does not accept.
    pub(super) fn send(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> io::Result<()> {
        if self.unsent.is_empty() {
            return self.io.send(cx, bytes, &mut self.unsent);
        }
        self.unsent.extend_from_slice(bytes);
        match self.io.poll_unsent(cx, &mut self.unsent) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    /// Lets the waiting request continue.
    pub(super) fn resume(&mut self) {
        self.pacing.resume();
        self.inbox.set_fresh(true);
    }

    /// Removes the first message of the input if it is complete and has this type.
    pub(super) fn consume_message(&mut self, wanted: u8) -> bool {
        let Ok(Some((tag, length))) = header(&self.inbox) else { return false };
        let is_wanted = tag == wanted && HEADER_BYTES + length <= self.inbox.len();
        if is_wanted {
            let input = self.inbox.take();
            self.inbox.put_back_rest(input, HEADER_BYTES + length);
        }
        is_wanted
    }

    /// Fails the current request with this error because no server is available. The session continues.
    pub(super) fn refuse(&mut self, failure: Failure) {
        self.inbox.set_fresh(false);
        self.responder.fail_next(failure);
    }

    /// Whether there may be input to process.
    pub(super) fn has_input(&self, cx: &mut Context<'_>) -> bool {
        self.inbox.is_fresh() || self.pacing.has_backlog() || self.io.poll_readable(cx).is_ready()
    }

    /// Reads client input into the buffer. Returns whether there was any.
    pub(super) fn buffer_input(
        &mut self,
        context: &SessionContext,
        cx: &mut Context<'_>,
    ) -> Result<bool, EndedBy> {
        let mut scratch = context.worker.scratch.borrow_mut();
        let Some(read) = self.poll_read(context, cx, &mut scratch)? else { return Ok(false) };
        self.inbox.push(&scratch[..read]);
        if !self.pacing.is_on_reader() {
            // A retry would replace this input.
            self.retry.forbid();
        }
        Ok(true)
    }

    /// Reads client input into `scratch`. Returns its length, or `None` if none is available.
    pub(super) fn poll_read(
        &mut self,
        context: &SessionContext,
        cx: &mut Context<'_>,
        scratch: &mut [u8],
    ) -> Result<Option<usize>, EndedBy> {
        match self.io.poll_take(cx, scratch) {
            Poll::Ready(Ok(0)) => Err(EndedBy::Client),
            Poll::Ready(Ok(read)) => {
                add(&context.account.counters.received, read as u64);
                self.received += read as u64;
                Ok(Some(read))
            }
            Poll::Ready(Err(error)) => {
                tracing::debug!("lost the client connection: {error}");
                Err(EndedBy::ClientLost)
            }
            Poll::Pending => Ok(None),
        }
    }

    /// Records that the end of a request has been sent.
    pub(super) fn request_sent(&mut self, context: &SessionContext) {
        self.pacing.request_sent(context.account.pooling.get().mode);
    }

    /// COPY FROM STDIN has started or failed, which may let the waiting input continue.
    pub(super) fn copy_changed(&mut self, server: &Connection) {
        if self.pacing.is_paused() && !self.inbox.is_empty() && !self.pacing.holds_back(server) {
            self.inbox.set_fresh(true);
        }
    }

    /// Whether the client's next message must wait.
    pub(super) fn holds_back(&self, commit: &CommitState, server: &Connection) -> bool {
        self.pacing.holds_back(server)
            || commit.scope.is_probing()
            || server.expected.holds_client()
            || commit.wrapper.must_resubmit()
            || server.trailing_call.is_some()
    }

    /// Whether the client has no open batch that a Sync must end.
    pub(super) fn is_between_requests(&self, server: &Connection) -> bool {
        server.status == b'I' && self.inbox.is_between_requests()
    }
}
