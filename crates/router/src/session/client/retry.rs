//! Retries a request on another node if its server is lost before responding. Only reads on the read endpoint that
//! cannot have had side effects are retried. Performs no I/O.

use synapsedb_pg::sql::traits::Flags;

use super::ClientStream;
use super::pacing::Pacing;
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::session::commit::CommitState;
use crate::session::context::SessionContext;
use crate::session::split::SplitRouting;
use crate::wire::messages::HEADER_BYTES;
use crate::wire::request::messages_of;

/// The longest request of the read endpoint that is kept for a retry, in bytes.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of retries of one request.
const REPEATS_MAX: u32 = 3;

/// A copy of the current request, kept while it can be retried.
#[derive(Debug, Default)]
pub(crate) struct RetryBuffer {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// Whether `bytes` is the client's entire input, and no response has been forwarded.
    possible: bool,
    repeats: u32,
    /// The buffered input is the rest of this request.
    is_continued: bool,
}

impl RetryBuffer {
    /// Starts a request outside a transaction, and keeps up to `bytes_max` of it.
    pub(crate) fn begin(&mut self, bytes: &[u8], bytes_max: usize) {
        self.bytes.clear();
        self.bytes_max = bytes_max;
        self.possible = true;
        self.add(bytes);
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        if self.bytes.len() + bytes.len() > self.bytes_max {
            self.forbid();
        }
        if self.possible {
            self.bytes.extend_from_slice(bytes);
        }
    }

    pub(crate) fn is_possible(&self) -> bool {
        self.possible
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Takes the buffered request.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.possible = false;
        std::mem::take(&mut self.bytes)
    }

    /// Forbids a retry, because the request may have had an effect, or the client has received part of the response.
    pub(crate) fn forbid(&mut self) {
        self.possible = false;
    }

    /// The response is complete.
    pub(crate) fn done(&mut self) {
        self.possible = false;
        self.repeats = 0;
        if self.bytes.capacity() > 1024 {
            self.bytes = Vec::new();
        }
    }
}

impl ClientStream {
    /// Continues a request of which a part has been sent.
    pub(crate) fn continue_request(&mut self) {
        self.inbox.set_fresh(true);
        self.retry.is_continued = true;
    }

    /// Buffers a request that may have to run again: `first` starts the request, and `more` continues it.
    pub(crate) fn keep_for_retry(
        &mut self,
        context: &SessionContext,
        split: &SplitRouting,
        commit: &CommitState,
        server: &Connection,
        first: Option<&[u8]>,
        more: &[u8],
    ) {
        let is_continued =
            std::mem::take(&mut self.retry.is_continued) && self.inbox.is_batch_open();
        match (first.filter(|_| !is_continued), context.route().to) {
            _ if commit.scope.has_split_request() => self.retry.forbid(),
            (Some(data), Endpoint::Read) if server.status == b'I' => {
                let bytes_max = match self.pacing.is_guess() {
                    // The entire request must run again on the primary.
                    true => context.worker.query_bytes_max(),
                    false => REQUEST_BYTES_MAX,
                };
                self.retry.begin(split.request(self, data), bytes_max);
            }
            // A statement may have to be prepared again.
            (Some(data), Endpoint::Write)
                if server.status == b'I' && data.first() == Some(&b'P') =>
            {
                self.retry.begin(data, REQUEST_BYTES_MAX);
            }
            (Some(_), Endpoint::Write) => self.retry.forbid(),
            (None, Endpoint::Read | Endpoint::Write) => self.retry.add(more),
            (Some(_), Endpoint::Read) | (_, Endpoint::Split) => {}
        }
    }

    /// The server has rejected a cached plan after a schema change. If the request itself prepared the statement and
    /// received an outdated shared one, the error is hidden and the request runs again. Returns whether it does.
    pub(crate) fn prepares_again(
        &mut self,
        context: &SessionContext,
        commit: &CommitState,
        server: &Connection,
    ) -> bool {
        let possible = self.retry.possible
            && is_one_that_prepares(&self.retry.bytes)
            && server.status == b'I'
            && server.expected.cycles() == 1
            && self.inbox.is_between_requests()
            && commit.requests.completed() == 0
            && !context.keeps_server();
        if possible {
            self.pacing.set_must_rerun(true);
            // Later requests must follow the repeated one.
            self.pacing.pause();
        }
        possible
    }

    /// Requeues a request whose server was lost, to run on another node. Returns whether that was possible.
    pub(crate) fn requeue_read(&mut self, context: &SessionContext, traits: Flags) -> bool {
        let harms = Flags::WRITES.with(Flags::MAY_SET).with(Flags::MAY_HOLD).with(Flags::BEGIN);
        let again = self.retry.possible
            && context.route().to == Endpoint::Read
            && self.retry.repeats < REPEATS_MAX
            && !traits.has(harms)
            && !context.is_pinned();
        if !again {
            return false;
        }
        self.retry.possible = false;
        self.retry.repeats += 1;
        let behind = match self.pacing.is_on_reader() {
            // The input starts with the rest of the request.
            true if self.inbox.is_batch_open() => after_sync(&self.inbox).to_vec(),
            true => self.inbox.take(),
            // The retry buffer already contains this input.
            false => Vec::new(),
        };
        self.inbox.restart([self.retry.bytes(), &behind].concat());
        self.pacing = Pacing::default();
        true
    }
}

fn after_sync(bytes: &[u8]) -> &[u8] {
    let before = messages_of(bytes).take_while(|(tag, _)| *tag != b'S');
    let length: usize = before.map(|(_, body)| HEADER_BYTES + body.len()).sum();
    bytes.get(length + HEADER_BYTES..).unwrap_or_default()
}

/// Whether the bytes are exactly one request that contains a Parse.
fn is_one_that_prepares(bytes: &[u8]) -> bool {
    let tags = || messages_of(bytes).map(|(tag, _)| tag);
    tags().filter(|tag| matches!(tag, b'S' | b'Q')).count() == 1
        && tags().last() == Some(b'S')
        && tags().any(|tag| tag == b'P')
}

#[cfg(test)]
mod tests {
    use super::*;
    use synapsedb_pg::sql::traits::Traits;

    #[test]
    fn only_calls_of_unknown_functions_are_flagged() {
        for harmless in [
            "select 1",
            "select (1 + 2) * (3)",
            "SELECT count(*), max (a) from t where id in (1, 2) and (b or c)",
            "select * from (select 1) x join (select 2) y on (true)",
        ] {
            assert!(!Traits::of(harmless.as_bytes()).flags.has(Flags::CALLS), "{harmless}");
        }
        for harmful in [
            "select f(1)",
            "select nextval('s')",
            "select count(*), s.f()",
            "select \"f\"(1)",
            "select \"count\"(1)",
            "select my.count(1)",
        ] {
            assert!(Traits::of(harmful.as_bytes()).flags.has(Flags::CALLS), "{harmful}");
        }
    }

    #[test]
    fn long_requests_are_not_kept() {
        let mut retry = RetryBuffer::default();
        retry.begin(&[0; 10], REQUEST_BYTES_MAX);
        assert!(retry.possible);
        retry.add(&[0; REQUEST_BYTES_MAX]);
        assert!(!retry.possible);
        retry.begin(b"x", REQUEST_BYTES_MAX);
        assert!(retry.possible);
        retry.done();
        assert!(!retry.possible);
    }
}
