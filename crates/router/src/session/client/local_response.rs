//! Responds to requests in the router itself: those that need no server, and those for which no server is available.

use synapsedb_core::unanswered::is_in_block_after;
use synapsedb_pg::sql::commits;
use synapsedb_pg::sql::traits::{Flags, Traits};

use super::input_buffer::InputBuffer;
use super::skipped_block::{SkippedBlock, first_statement};
use crate::metrics::EndedBy;
use crate::servers::session_entry::Termination;
use crate::session::statements::SessionStatements;
use crate::session::statements::named::ClientStatements;
use crate::wire::messages::{self, Failure, HEADER_BYTES, header};

/// How much of a skipped Parse or Bind is examined.
const HEAD_BYTES: usize = 1024;

/// The error state of a session that has no server connection.
#[derive(Debug, Default)]
pub(crate) struct LocalResponder {
    /// The error for the next request: the idle transaction was lost, or no server is available.
    failure: Option<Failure>,
    aborted: AbortState,
    /// The client has received an error, so its messages up to the next Sync are skipped.
    skipping: bool,
    /// The skipped messages, if the client was not in a transaction block before them.
    skipped: Option<SkippedBlock>,
    /// Set while the failed transaction consists of its BEGIN alone.
    failed_begin: Option<FailedBegin>,
}

/// A BEGIN that has failed. Some drivers send no ROLLBACK after it, so the client can also repeat the BEGIN.
#[derive(Clone, Copy, Debug)]
struct FailedBegin {
    /// The next request had arrived before the error was sent.
    is_pipelined: bool,
}

impl LocalResponder {
    /// Makes the client's next request fail.
    pub(super) fn fail_next(&mut self, failure: Failure) {
        self.failure = Some(failure);
    }

    /// Skips the messages up to the next Sync, after an error.
    pub(super) fn skip(&mut self) {
        self.skipping = true;
        self.skipped = (self.aborted == AbortState::No).then(SkippedBlock::continuing);
    }

    /// Records whether the client is in a transaction that was lost.
    pub(super) fn set_aborted(&mut self, is_aborted: bool) {
        self.aborted = if is_aborted { AbortState::Yes } else { AbortState::No };
    }

    /// Records that the lost transaction consists of its BEGIN alone.
    pub(super) fn note_failed_begin(&mut self, is_pipelined: bool) {
        self.failed_begin = Some(FailedBegin { is_pipelined });
    }

    /// Records that the client's transaction was lost.
    pub(crate) fn abort(&mut self) {
        self.aborted = AbortState::Yes;
    }

    /// Whether no error is pending or in effect.
    pub(crate) fn is_clear(&self) -> bool {
        self.failure.is_none() && !self.is_in_error()
    }

    /// Whether the client is in an error state that has not been ended yet.
    pub(crate) fn is_in_error(&self) -> bool {
        self.aborted != AbortState::No || self.skipping
    }

    /// Whether a request is waiting that needs a server. Responds to those that need none. `has_arrived` takes the
    /// input and the size of its first message, and returns whether enough of the request has been received.
    ///
    /// # Errors
    /// The session has ended.
    pub(crate) fn needs_server(
        &mut self,
        inbox: &mut InputBuffer,
        statements: &mut SessionStatements,
        out: &mut Vec<u8>,
        has_arrived: impl Fn(&[u8], usize) -> bool,
    ) -> Result<bool, Termination> {
        loop {
            inbox.discard();
            let (tag, length) = match header(inbox) {
                Ok(Some(header)) => header,
                Ok(None) => return Ok(false),
                Err(failure) => return Err(Termination::telling(EndedBy::Client, &failure)),
            };
            let whole = HEADER_BYTES + length;
            let is_there = has_arrived(inbox, whole);
            let head = &inbox[HEADER_BYTES..whole.min(inbox.len())];
            match tag {
                b'X' => return Err(Termination::quietly(EndedBy::Client)),
                b'S' => {
                    if let Some(failure) = self.failure.take() {
                        out.extend_from_slice(&failure.error());
                    }
                    self.skipping = false;
                    self.end_request(inbox.len() > whole, out)?;
                }
                // Flush, and the remaining messages of a failed COPY.
                b'H' | b'd' | b'c' | b'f' => {}
                _ if self.skipping => {
                    if let Some(skipped) = &mut self.skipped {
                        if head.len() < length.min(HEAD_BYTES) {
                            return Ok(false);
                        }
                        skipped.note(tag, head, head.len() == length, statements);
                    }
                }
                _ if !is_there => return Ok(false),
                _ if self.begins_again(tag, head, statements)? => return Ok(true),
                _ if self.aborted != AbortState::No => {
                    let body = inbox.get(HEADER_BYTES..whole).unwrap_or_default();
                    let is_canceled =
                        self.failure.as_ref().is_some_and(|it| it.sqlstate == "57014");
                    if tag == b'Q' && !is_canceled && continues_after_rollback(body) {
                        // The ROLLBACK then only causes a warning.
                        self.ended(Some(AbortState::Ending));
                        return Ok(true);
                    }
                    self.in_aborted_transaction(tag, body, &mut statements.named, out);
                }
                _ => match self.failure.take() {
                    Some(failure) => {
                        out.extend_from_slice(&failure.error());
                        let skipped = self.skipped.insert(SkippedBlock::default());
                        skipped.note(tag, head, head.len() == length, statements);
                        self.skipping = !matches!(tag, b'Q' | b'F');
                        if !self.skipping {
                            self.end_request(inbox.len() > whole, out)?;
                        }
                    }
                    None => return Ok(true),
                },
            }
            inbox.set_discarding(whole);
        }
    }

    /// ReadyForQuery with the client's transaction status.
    pub(crate) fn ready(&self, out: &mut Vec<u8>) {
        let status = if self.aborted == AbortState::No { b'I' } else { b'E' };
        out.extend_from_slice(&[b'Z', 0, 0, 0, 5, status]);
    }

    /// Takes a message, and returns whether it repeats a BEGIN that has failed.
    ///
    /// # Errors
    /// The message is another statement, and it is unknown whether the client sent it for the failed block or after it
    /// had given that up. In the second case, the client would never send a ROLLBACK.
    fn begins_again(
        &mut self,
        tag: u8,
        head: &[u8],
        known: &SessionStatements,
    ) -> Result<bool, Termination> {
        let Some(FailedBegin { is_pipelined }) = self.failed_begin.take_if(|_| tag != b'C') else {
            return Ok(false);
        };
        let traits = first_statement(tag, head, known);
        if traits.has(Flags::END) || !traits.has(Flags::BEGIN) && is_pipelined {
            return Ok(false);
        }
        if !traits.has(Flags::BEGIN) {
            let failure = Failure::new(
                "08006",
                "terminating connection because a statement follows a BEGIN that has failed",
                "The statement was not executed. Reconnect, and send ROLLBACK or BEGIN after such an error.",
            );
            return Err(Termination::telling(EndedBy::Server, &failure));
        }
        self.aborted = AbortState::No;
        Ok(true)
    }

    /// Sends ReadyForQuery. If a failed request would have left a transaction block open, the block counts as failed,
    /// so that the statements that the client has already sent for it do not commit individually.
    ///
    /// # Errors
    /// The effect of the request is unknown, so the session must end.
    fn end_request(&mut self, is_pipelined: bool, out: &mut Vec<u8>) -> Result<(), Termination> {
        if let Some(skipped) = self.skipped.take() {
            let Some(is_in_block) = is_in_block_after(Some(false), skipped.block) else {
                let failure = Failure::new(
                    "08006",
                    "terminating connection because the failed request may have begun a transaction block",
                    "The request was not executed. Reconnect and retry.",
                );
                return Err(Termination::telling(EndedBy::Server, &failure));
            };
            self.set_aborted(is_in_block);
            self.failed_begin = skipped.is_only_begin().then_some(FailedBegin { is_pipelined });
        }
        self.ready(out);
        Ok(())
    }

    /// Responds to a request of this kind with an error.
    fn answer_with(&mut self, failure: &Failure, tag: u8, out: &mut Vec<u8>) {
        out.extend_from_slice(&failure.error());
        if matches!(tag, b'Q' | b'F') {
            self.ready(out);
        } else {
            self.skipping = true;
        }
    }

    /// Responds to a request in a transaction that was lost with its server connection, as PostgreSQL does in a failed
    /// transaction, so that no statement meant for the transaction runs outside it.
    fn in_aborted_transaction(
        &mut self,
        tag: u8,
        body: &[u8],
        prepared: &mut ClientStatements,
        out: &mut Vec<u8>,
    ) {
        let split = |bytes| messages::split_text(bytes).unwrap_or((bytes, &[]));
        let (first, rest) = split(body);
        let ends = |text: &[u8]| {
            ending(Traits::of(text).flags).filter(|_| commits::texts(text).nth(1).is_none())
        };
        let answer: &[u8] = match tag {
            b'Q' if ends(first).is_some() => match self.ended(ends(first)) {
                Some(failure) => return self.answer_with(&failure, tag, out),
                None => b"C\0\0\0\x0dROLLBACK\0",
            },
            b'P' if ends(split(rest).0).is_some() => {
                self.aborted = ends(split(rest).0).unwrap_or(AbortState::Ending);
                b"1\0\0\0\x04"
            }
            b'B' => {
                let known = prepared.get(split(rest).0);
                if let Some(ending) = known.and_then(|statement| ending(statement.traits)) {
                    self.aborted = ending;
                }
                if self.aborted == AbortState::Yes { b"" } else { b"2\0\0\0\x04" }
            }
            b'D' if self.aborted != AbortState::Yes && first.first() == Some(&b'S') => {
                b"t\0\0\0\x06\0\0n\0\0\0\x04"
            }
            b'D' if self.aborted != AbortState::Yes => b"n\0\0\0\x04",
            b'E' if self.aborted != AbortState::Yes => match self.ended(Some(self.aborted)) {
                Some(failure) => return self.answer_with(&failure, tag, out),
                None => b"C\0\0\0\x0dROLLBACK\0",
            },
            b'C' => {
                if let Some(name) = first.strip_prefix(b"S") {
                    prepared.remove(name);
                }
                b"3\0\0\0\x04"
            }
            _ => b"",
        };
        out.extend_from_slice(answer);
        if answer.is_empty() {
            let failure = self.failure.take().unwrap_or_else(|| Failure {
                sqlstate: "25P02",
                message: "current transaction is aborted, commands ignored until end of transaction block"
                    .to_owned(),
                hint: String::new(),
            });
            self.answer_with(&failure, tag, out);
        } else if tag == b'Q' {
            self.ready(out);
        }
    }

    /// Ends the lost transaction. Returns the pending error for a COMMIT, because many drivers treat any other response
    /// as success.
    fn ended(&mut self, ending: Option<AbortState>) -> Option<Failure> {
        self.aborted = AbortState::No;
        self.failure.take().filter(|_| ending == Some(AbortState::Committing))
    }
}

/// Whether the client is in a transaction that was lost with its server connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum AbortState {
    #[default]
    No,
    Yes,
    /// The Parse or Bind of a ROLLBACK has arrived.
    Ending,
    /// The Parse or Bind of a COMMIT has arrived.
    Committing,
}

/// How a statement ends its transaction, if it does. AND CHAIN does not count, because it needs a server.
fn ending(flags: Flags) -> Option<AbortState> {
    // PREPARE TRANSACTION is a write.
    let commits = flags.has(Flags::COMMITS.with(Flags::WRITES));
    let how = if commits { AbortState::Committing } else { AbortState::Ending };
    (flags.has(Flags::END) && !flags.has(Flags::BEGIN)).then_some(how)
}

/// Whether the body of a Query begins with a plain ROLLBACK, and has further statements.
fn continues_after_rollback(body: &[u8]) -> bool {
    let mut statements = commits::texts(body.strip_suffix(b"\0").unwrap_or(body));
    statements.next().and_then(|first| ending(Traits::of(first).flags)) == Some(AbortState::Ending)
        && statements.next().is_some()
}
