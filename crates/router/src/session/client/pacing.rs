//! Decides when a client's pipelined requests must wait for the responses to earlier ones.

use crate::config::PoolMode;
use crate::servers::connection::Connection;

/// How a session sends its requests on the current server connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pacing {
    /// The split endpoint has routed the request to a reader, where one request is sent at a time.
    is_on_reader: bool,
    /// Further requests wait until all requests in progress have their responses.
    is_paused: bool,
    /// Requests that have waited are in the input buffer.
    has_backlog: bool,
    /// The next request must wait, for example because the current one may deallocate prepared statements.
    is_alone: bool,
    /// The router, not the client, has classified the request as a read.
    is_guess: bool,
    /// The request will run again, and the rest of its response is discarded.
    must_rerun: bool,
}

impl Pacing {
    /// The pacing for a request that the split endpoint routes to a reader.
    pub(crate) fn on_reader(is_guess: bool) -> Self {
        Self { is_on_reader: true, is_guess, ..Self::default() }
    }

    pub(crate) fn is_on_reader(&self) -> bool {
        self.is_on_reader
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    pub(crate) fn is_guess(&self) -> bool {
        self.is_guess
    }

    pub(crate) fn must_rerun(&self) -> bool {
        self.must_rerun
    }

    pub(crate) fn set_must_rerun(&mut self, must_rerun: bool) {
        self.must_rerun = must_rerun;
    }

    pub(crate) fn pause(&mut self) {
        self.is_paused = true;
    }

    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
    }

    pub(crate) fn note_backlog(&mut self, has_input: bool) {
        self.has_backlog |= has_input;
    }

    pub(crate) fn take_backlog(&mut self) -> bool {
        std::mem::take(&mut self.has_backlog)
    }

    pub(crate) fn reset_keeping_backlog(&mut self) {
        *self = Self { has_backlog: self.has_backlog, ..Self::default() };
    }

    pub(crate) fn note_deallocation(&mut self, may_deallocate: bool) {
        self.is_alone |= may_deallocate;
    }

    /// Makes the next request wait for the response to the current one.
    pub(crate) fn pause_after_request(&mut self) {
        self.is_alone = true;
    }

    /// The end of a request has been sent. Statement pooling, like a reader, takes one request at a time.
    pub(crate) fn request_sent(&mut self, mode: PoolMode) {
        self.is_paused =
            self.is_on_reader || mode == PoolMode::Statement || std::mem::take(&mut self.is_alone);
    }

    /// The last outstanding ReadyForQuery has arrived: waiting requests continue, on this or another connection.
    pub(crate) fn responded(&mut self, has_input: bool) {
        if std::mem::take(&mut self.is_paused) {
            self.has_backlog = has_input;
        }
    }

    /// Whether the client's input waits for the response to its request. COPY data never waits, because it ends the
    /// COPY. Neither does the Sync that must follow a COPY that was started by Execute, even if the COPY has failed.
    pub(crate) fn holds_back(&self, server: &Connection) -> bool {
        self.is_paused && server.expected.cycles() > 0 && !server.expected.is_copying()
    }
}
