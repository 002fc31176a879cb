//! Retries a request on another node if its server is lost before responding. Only reads on the read endpoint that
//! cannot have had side effects are retried. Performs no I/O.

use synapsedb_pg::sql::traits::Flags;

use super::Session;
use super::pacing::Pacing;
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::wire::request::messages_of;

/// The longest request of the read endpoint that is kept for this, in bytes.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// How often one request is repeated.
const REPEATS_MAX: u32 = 3;

/// A copy of the current request, kept while it can be retried.
#[derive(Debug, Default)]
pub(super) struct RetryBuffer {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// Whether `bytes` is all that the client has sent, and nothing has been answered.
    possible: bool,
    repeats: u32,
}

impl RetryBuffer {
    /// A request begins outside a transaction, of which so many bytes may be kept.
    pub(super) fn begin(&mut self, bytes: &[u8], bytes_max: usize) {
        self.bytes.clear();
        self.bytes_max = bytes_max;
        self.possible = true;
        self.add(bytes);
    }

    /// More of the request has come.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        if self.bytes.len() + bytes.len() > self.bytes_max {
            self.forbid();
        }
        if self.possible {
            self.bytes.extend_from_slice(bytes);
        }
    }

    pub(super) fn is_possible(&self) -> bool {
        self.possible
    }

    /// What is kept of the request.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Gives the request away.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.possible = false;
        std::mem::take(&mut self.bytes)
    }

    /// It may have had an effect, or the client has seen a part of the answer.
    pub(super) fn forbid(&mut self) {
        self.possible = false;
    }

    /// The request was answered.
    pub(super) fn done(&mut self) {
        self.possible = false;
        self.repeats = 0;
        if self.bytes.capacity() > 1024 {
            self.bytes = Vec::new();
        }
    }
}

impl Session {
    /// Keeps a request that may have to run again: `data` begins with it, or `more` of it has come.
    pub(super) fn keep_for_retry(
        &mut self,
        server: &Connection,
        is_first: bool,
        data: &[u8],
        more: &[u8],
    ) {
        match (is_first, self.entry.route.get().to) {
            // The beginning of the request was sent before the commit scope was checked.
            _ if self.scope.probe.is_some() || self.scope.is_skipping => self.retry.forbid(),
            (true, Endpoint::Read) if server.status == b'I' => {
                let bytes_max = match self.pacing.is_guess() {
                    // On the primary all of it must run.
                    true => self.worker.query_bytes_max(),
                    false => REQUEST_BYTES_MAX,
                };
                self.retry.begin(self.request(data), bytes_max);
            }
            // What is prepared may have to be prepared anew.
            (true, Endpoint::Write) if server.status == b'I' && data.first() == Some(&b'P') => {
                self.retry.begin(data, REQUEST_BYTES_MAX);
            }
            (true, Endpoint::Write) => self.retry.forbid(),
            (false, Endpoint::Read | Endpoint::Write) => self.retry.add(more),
            (true, Endpoint::Read) | (_, Endpoint::Split) => {}
        }
    }

    /// The plan of a prepared statement does not fit the schema any more, and so PostgreSQL refuses it. Whether the
    /// client is not told, since its request has just prepared it, and got what others had prepared before the change:
    /// then all of the request runs again.
    pub(super) fn prepares_again(&mut self, server: &Connection) -> bool {
        let possible = self.retry.possible
            && is_one_that_prepares(&self.retry.bytes)
            && server.status == b'I'
            && server.expected.cycles() == 1
            && self.inbox.is_between_requests()
            && self.requests.completed() == 0
            && !self.keeps_server();
        if possible {
            self.pacing.set_must_rerun(true);
            // What follows goes behind it.
            self.pacing.pause();
        }
        possible
    }

    /// Puts a request whose server was lost back, to be run elsewhere. Whether that was possible.
    pub(super) fn retry(&mut self) -> bool {
        let harms = Flags::WRITES.with(Flags::MAY_SET).with(Flags::MAY_HOLD).with(Flags::BEGIN);
        let again = self.retry.possible
            && self.entry.route.get().to == Endpoint::Read
            && self.retry.repeats < REPEATS_MAX
            && !self.traits.has(harms)
            && !self.keeps_server();
        if !again {
            return false;
        }
        self.retry.possible = false;
        self.retry.repeats += 1;
        let behind = match self.pacing.is_on_reader() {
            true => self.inbox.take(),
            // It is among what is repeated.
            false => Vec::new(),
        };
        self.inbox.restart([self.retry.bytes(), &behind].concat());
        self.pacing = Pacing::default();
        self.prepared.take_back();
        self.reading.leaves = true;
        true
    }
}

/// Whether this is one request, with nothing behind it, and prepares something.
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
    fn only_known_functions_are_harmless() {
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
