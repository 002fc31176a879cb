//! Requests that get their answers here: those that need no server, and those for which there is none.

use synapsedb_pg::sql::traits::{Flags, Traits};

use super::Session;
use crate::metrics::EndedBy;
use crate::servers::session_entry::Ended;
use crate::wire::messages::{self, Failure, HEADER_BYTES, header};

/// What a client is told that cannot go on as it would have.
#[derive(Debug, Default)]
pub(super) struct Unserved {
    /// At its next request: its transaction was lost while it said nothing, or there is no server for it.
    failure: Option<Failure>,
    aborted: Aborted,
    /// It was told of an error, and its messages up to the next Sync are skipped.
    skipping: bool,
}

impl Unserved {
    /// The client's next request is answered with this.
    pub(super) fn tell(&mut self, failure: Failure) {
        self.failure = Some(failure);
    }

    /// The client was told of an error: what follows up to the next Sync is skipped.
    pub(super) fn skip(&mut self) {
        self.skipping = true;
    }

    /// The client's transaction was lost.
    pub(super) fn abort(&mut self) {
        self.aborted = Aborted::Yes;
    }

    /// Whether nothing is left to tell the client.
    pub(super) fn is_clear(&self) -> bool {
        self.failure.is_none() && !self.is_in_error()
    }

    /// Whether the client is between an error and what ends it.
    pub(super) fn is_in_error(&self) -> bool {
        self.aborted != Aborted::No || self.skipping
    }
}

/// Whether the client is in a transaction that was lost with its server connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Aborted {
    #[default]
    No,
    Yes,
    /// Its ROLLBACK has come, as far as its Parse or Bind.
    Ending,
    /// Its COMMIT has.
    Committing,
}

/// How a statement ends its transaction, if it does.
fn ending(flags: Flags) -> Option<Aborted> {
    let how = if flags.has(Flags::COMMITS) { Aborted::Committing } else { Aborted::Ending };
    flags.has(Flags::END).then_some(how)
}

impl Session {
    /// Whether a request is there that needs a server; those that need none are answered.
    ///
    /// # Errors
    /// The session has ended.
    pub(super) fn needs_server(&mut self) -> Result<bool, Ended> {
        loop {
            self.inbox.discard();
            let (tag, length) = match header(&self.inbox) {
                Ok(Some(header)) => header,
                Ok(None) => return Ok(false),
                Err(failure) => return Err(Ended::telling(EndedBy::Client, &failure)),
            };
            let whole = HEADER_BYTES + length;
            // A server connection is not held by half a request.
            let needed = whole.min(self.worker.query_bytes_max());
            let is_there =
                self.inbox.len() >= needed && (!self.is_judged() || self.is_request_there());
            match tag {
                b'X' => return Err(Ended::quietly(EndedBy::Client)),
                b'S' => {
                    if let Some(failure) = self.unserved.failure.take() {
                        self.unsent.extend_from_slice(&failure.error());
                    }
                    self.unserved.skipping = false;
                    self.ready();
                }
                // Flush, and what is left of a COPY that has failed.
                b'H' | b'd' | b'c' | b'f' => {}
                _ if self.unserved.skipping => {}
                _ if !is_there => return Ok(false),
                _ if self.unserved.aborted != Aborted::No => {
                    self.in_aborted_transaction(tag, length)
                }
                _ => match self.unserved.failure.take() {
                    Some(failure) => self.answer_with(&failure, tag),
                    None => return Ok(true),
                },
            }
            self.inbox.set_discarding(whole);
        }
    }

    /// ReadyForQuery, in the state that the client is in.
    pub(super) fn ready(&mut self) {
        let status = if self.unserved.aborted == Aborted::No { b'I' } else { b'E' };
        self.unsent.extend_from_slice(&[b'Z', 0, 0, 0, 5, status]);
    }

    /// Answers a request of this kind with an error.
    fn answer_with(&mut self, failure: &Failure, tag: u8) {
        self.unsent.extend_from_slice(&failure.error());
        if matches!(tag, b'Q' | b'F') {
            self.ready();
        } else {
            self.unserved.skipping = true;
        }
    }

    /// Answers a request in a transaction that was lost with its server connection: as PostgreSQL does in one that
    /// has failed, so that nothing meant for the transaction is done outside it.
    fn in_aborted_transaction(&mut self, tag: u8, length: usize) {
        let body = self.inbox.get(HEADER_BYTES..HEADER_BYTES + length).unwrap_or_default();
        let split = |bytes| messages::split_text(bytes).unwrap_or((bytes, &[]));
        let (first, rest) = split(body);
        let ends = |text: &[u8]| ending(Traits::of(text).flags);
        let answer: &[u8] = match tag {
            b'Q' if ends(first).is_some() => match self.ended(ends(first)) {
                Some(failure) => return self.answer_with(&failure, tag),
                None => b"C\0\0\0\x0dROLLBACK\0",
            },
            b'P' if ends(split(rest).0).is_some() => {
                self.unserved.aborted = ends(split(rest).0).unwrap_or(Aborted::Ending);
                b"1\0\0\0\x04"
            }
            b'B' => {
                let known = self.prepared.get(split(rest).0);
                if let Some(ending) = known.and_then(|statement| ending(statement.traits)) {
                    self.unserved.aborted = ending;
                }
                if self.unserved.aborted == Aborted::Yes { b"" } else { b"2\0\0\0\x04" }
            }
            b'D' if self.unserved.aborted != Aborted::Yes && first.first() == Some(&b'S') => {
                b"t\0\0\0\x06\0\0n\0\0\0\x04"
            }
            b'D' if self.unserved.aborted != Aborted::Yes => b"n\0\0\0\x04",
            b'E' if self.unserved.aborted != Aborted::Yes => {
                match self.ended(Some(self.unserved.aborted)) {
                    Some(failure) => return self.answer_with(&failure, tag),
                    None => b"C\0\0\0\x0dROLLBACK\0",
                }
            }
            b'C' => {
                if let Some(name) = first.strip_prefix(b"S") {
                    self.prepared.remove(name);
                }
                b"3\0\0\0\x04"
            }
            _ => b"",
        };
        self.unsent.extend_from_slice(answer);
        if answer.is_empty() {
            let failure = self.unserved.failure.take().unwrap_or_else(|| Failure {
                sqlstate: "25P02",
                message: "current transaction is aborted, commands ignored until end of transaction block"
                    .to_owned(),
                hint: String::new(),
            });
            self.answer_with(&failure, tag);
        } else if tag == b'Q' {
            self.ready();
        }
    }

    /// The lost transaction has ended. A COMMIT of one that the client believes to be alive is answered with what has
    /// happened to it: many drivers take any other answer for a success.
    fn ended(&mut self, ending: Option<Aborted>) -> Option<Failure> {
        self.unserved.aborted = Aborted::No;
        self.unserved.failure.take().filter(|_| ending == Some(Aborted::Committing))
    }

    /// There is no server for the request at hand: it is answered with the reason, and the session goes on.
    pub(super) fn refuse(&mut self, failure: Failure) {
        self.inbox.set_fresh(false);
        self.unserved.failure = Some(failure);
    }
}
