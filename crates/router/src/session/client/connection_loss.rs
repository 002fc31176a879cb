//! Handles the loss of a checked-out server connection: determines the fate of the transaction and reports it to the
//! client.

use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_core::outcome::CommitStatus;
use synapsedb_core::unanswered::{Fate, Response};

use super::ClientStream;
use crate::metrics::EndedBy;
use crate::servers::connection::Connection;
use crate::servers::session_entry::{LOOK, NO_EFFECT, Termination};
use crate::session::commit::CommitState;
use crate::session::commit::outcome::RequestTracker;
use crate::session::commit::resolution::Doubt;
use crate::session::context::SessionContext;
use crate::session::settings::ClientSettings;
use crate::session::settings::unsaved::UnsavedState;
use crate::session::statements::SessionStatements;
use crate::wire::messages::{self, Failure, HEADER_BYTES};

/// The node is no longer the primary, and the open transaction was aborted.
pub(crate) fn moved(node: NodeId, primary: Option<NodeId>) -> String {
    match primary {
        Some(primary) => format!("the primary is now node {primary}, no longer node {node}"),
        None => format!("node {node} is no longer the primary"),
    }
}

impl ClientStream {
    /// Reports a lost server connection. Returns the session's termination if the session cannot continue.
    pub(crate) fn server_lost(
        &mut self,
        context: &SessionContext,
        statements: &mut SessionStatements,
        lost: LostConnection,
        why: &str,
    ) -> Option<Termination> {
        let node = lost.node;
        let (pin, cut, cycles) = (lost.pin, lost.is_cut, lost.cycles);
        tracing::debug!(%node, pin, cut, cycles, "lost a server connection: {why}");
        if pin.is_none() {
            context.worker.servers.metrics.ended(EndedBy::ServerLost);
        }
        let said = lost.fatal.as_ref();
        let said = said.and_then(|message| messages::error_field(&message[HEADER_BYTES..], b'M'));
        let why = format!("the server connection to node {node} was lost: {}", said.unwrap_or(why));
        // A server that shuts down ends its sessions with 57P01 too.
        let sqlstate =
            if lost.fatal.is_some() || context.has_own_backend() { "57P01" } else { "08006" };
        self.transaction_lost(context, statements, lost, (EndedBy::ServerLost, sqlstate), &why)
    }

    /// Responds to the requests on a lost connection with their known outcome. The session continues unless the client
    /// has received part of a message, its transaction status is unknown, or it relies on session state that was lost.
    /// `end` is the cause and the SQLSTATE with which a pinned session ends.
    pub(crate) fn transaction_lost(
        &mut self,
        context: &SessionContext,
        statements: &mut SessionStatements,
        mut lost: LostConnection,
        end: (EndedBy, &'static str),
        why: &str,
    ) -> Option<Termination> {
        statements.named.skip_all();
        if lost.is_cut {
            return Some(Termination::quietly(EndedBy::ServerLost));
        }
        let mut responses = lost.requests.sent.lose(lost.cycles, lost.status != b'I', lost.marked);
        if lost.withholds_commit {
            responses.iter_mut().for_each(|response| response.fate = Fate::RolledBack);
        }
        let mut outcomes = responses.iter().filter_map(|response| match response.fate {
            Fate::Interrupted(outcome) => Some(outcome),
            Fate::RolledBack => None,
        });
        let first = outcomes.clone().next();
        first.iter().for_each(|outcome| context.worker.servers.metrics.outcome(*outcome));
        let loses_state = lost.unsaved.is_lost(CommitStatus::Aborted)
            || outcomes.any(|outcome| lost.unsaved.is_lost(outcome));
        // A pinned session needs only the outcome of a commit before it ends.
        if (lost.pin.is_none() || first.is_some())
            && let Err(failure) = self.respond(&mut lost, &responses, why)
        {
            return Some(Termination::telling(EndedBy::ServerLost, &failure));
        }
        let (by, sqlstate) = match lost.pin {
            Some(_) => end,
            None if loses_state => (EndedBy::ServerLost, "08006"),
            None => return None,
        };
        let state = lost.pin.map(|pin| format!(" ({pin})")).unwrap_or_default();
        let message =
            format!("terminating connection because its session state{state} was lost: {why}");
        // Every request that may have committed has its response. The client may find this error with its next one.
        Some(Termination::telling(by, &Failure::new(sqlstate, message, NO_EFFECT)))
    }

    /// Sends the responses, of which the last is for the messages after the last complete request.
    ///
    /// # Errors
    /// The session must end with this error.
    fn respond(
        &mut self,
        lost: &mut LostConnection,
        responses: &[Response],
        why: &str,
    ) -> Result<(), Failure> {
        let mut committed = match lost.marked {
            CommitStatus::Committed(_) if !lost.has_failed && lost.cycles > 0 => {
                lost.requests.take_committed_response(lost.wrapped.take())
            }
            CommitStatus::Committed(_) | CommitStatus::Aborted | CommitStatus::Unknown => None,
        };
        self.unsent.extend_from_slice(lost.requests.held_preparations());
        // The client has received an error for its last request.
        let mut has_error = false;
        for (at, Response { fate, is_in_block }) in responses.iter().copied().enumerate() {
            let failure = failure(fate, why, lost);
            let Some(is_in_block) = is_in_block else {
                return Err(Failure { hint: LOOK.to_owned(), ..failure });
            };
            self.responder.set_aborted(is_in_block);
            if at + 1 < responses.len() {
                has_error = committed.is_none();
                self.unsent
                    .extend_from_slice(&committed.take().unwrap_or_else(|| failure.error().into()));
                self.responder.ready(&mut self.unsent);
            } else if self.inbox.is_batch_open() {
                self.unsent.extend_from_slice(&failure.error());
                self.responder.skip();
            } else if is_in_block && !has_error {
                self.responder.fail_next(failure);
            }
        }
        let is_alone = lost.status == b'I' && lost.cycles == 1 && !self.inbox.is_batch_open();
        if is_alone && lost.requests.has_one_statement && responses[0].is_in_block == Some(true) {
            self.responder.note_failed_begin(!self.inbox.is_empty());
        }
        self.inbox.discard_rest();
        self.inbox.set_batch_open(false);
        Ok(())
    }
}

/// The last state of a lost server connection.
pub(crate) struct LostConnection {
    pub(crate) node: NodeId,
    /// The outcome of the commit that has a marker.
    pub(crate) marked: CommitStatus,
    /// Why the outcome of a commit is unknown.
    pub(crate) doubt: Doubt,
    requests: RequestTracker,
    /// The withheld end of the response to a Query in a hidden block.
    wrapped: Option<Vec<u8>>,
    /// The request runs in a hidden block whose end has not been sent.
    withholds_commit: bool,
    /// The client has received 08007 for the oldest request.
    has_failed: bool,
    /// The transaction status of the last ReadyForQuery.
    status: u8,
    /// The number of ReadyForQuery messages that the client is waiting for.
    cycles: usize,
    /// The client has received only part of the last message.
    is_cut: bool,
    /// The ErrorResponse with which the server ended the session.
    fatal: Option<Bytes>,
    /// Why the session cannot continue on another connection.
    pin: Option<&'static str>,
    unsaved: UnsavedState,
}

impl LostConnection {
    /// Takes the session's record of its requests.
    pub(crate) fn new(
        context: &SessionContext,
        commit: &mut CommitState,
        settings: &ClientSettings,
        server: &Connection,
    ) -> Self {
        Self {
            node: server.node(),
            marked: CommitStatus::Unknown,
            doubt: Doubt::NoMarker,
            requests: std::mem::take(&mut commit.requests),
            wrapped: commit.wrapper.take_response(),
            withholds_commit: commit.wrapper.withholds_commit(),
            has_failed: commit.warnings.has_failed(),
            status: server.status,
            cycles: server.expected.cycles(),
            is_cut: server.passing > 0,
            fatal: server.fatal.clone(),
            pin: context.entry.pin.get(),
            unsaved: settings.unsaved,
        }
    }
}

/// The error that reports the fate of a request whose response is lost.
fn failure(fate: Fate, why: &str, lost: &LostConnection) -> Failure {
    let unknown = format!("it is unknown whether the transaction took effect: {}", lost.doubt);
    let retry = match lost.pin.is_none() {
        true => "Retry the transaction. The session is still open.",
        false => "Connect again, and retry the transaction.",
    };
    let (sqlstate, result, hint) = match fate {
        Fate::RolledBack => ("40001", "the transaction was rolled back", retry),
        Fate::Interrupted(CommitStatus::Aborted) => {
            ("40001", "the transaction did not take effect", retry)
        }
        Fate::Interrupted(CommitStatus::Committed(_)) => (
            "08007",
            "the transaction took effect, but its response was lost",
            "Do not retry the transaction. Query its results instead.",
        ),
        Fate::Interrupted(CommitStatus::Unknown) => (
            "08007",
            unknown.as_str(),
            "Retry the transaction only with an idempotency key, because it may still be committing.",
        ),
    };
    Failure::new(sqlstate, format!("{why}; {result}"), hint)
}

pub(crate) fn settings_lost() -> Failure {
    Failure {
        sqlstate: "08006",
        message: "the server connection was lost after a transaction that may have changed settings; the current \
                  request was not executed"
            .to_owned(),
        hint: "Reconnect and retry.".to_owned(),
    }
}
