//! Runs an autocommit Query inside a hidden transaction block, so that the endpoint marker can precede its commit.
//!
//! The query string is sent unchanged. The server's last CommandComplete is withheld until the commit has succeeded,
//! which is when the server would have sent it. The end of a *pipelined* block is sent without waiting for the
//! response, and fails with a hidden error if the request has failed.
//!
//! If the commit scope may be global, the wrapper does not commit by itself. It *resubmits* the COMMIT as the client's
//! next request, which is then intercepted like any other.
//!
//! A request that commits by itself has no block, only an end, which confirms its commits (see `warnings`).

use synapsedb_core::outcome::Id;
use synapsedb_pg::wire::backend;

use super::marker_sql::{
    CLOSE_BRACKET, ENDPOINT_MARKER, GUARD, HIDDEN_CHANGES, unprepared_outcome_marker,
};
use crate::servers::connection::Connection;
use crate::servers::pending_responses::StatementId;
use crate::session::client::input_buffer::InputBuffer;
use crate::session::statements::shared::NAME_PREFIX;
use crate::wire::messages::put_message;

/// The statements that end a hidden block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum End {
    #[default]
    MarkAndCommit,
    /// With the outcome marker in place of the endpoint marker.
    ResolvableCommit(Id),
    GuardAndCommit,
    /// The query for hidden changes, perhaps as a prepared statement. The commit waits for its result.
    Report(Option<StatementId>),
    Rollback,
    /// Closes the bracket, if any, and runs this statement.
    Confirm(String),
}

/// The hidden transaction block around the request in progress.
#[derive(Debug, Default)]
pub(crate) struct Wrapper {
    phase: Phase,
    /// How the block ends if the request succeeds.
    commit: End,
    /// The marker as a prepared statement. Planning the marker costs more than a small write.
    pub(super) prepared_marker: Option<StatementId>,
    /// The end that precedes `commit`, until it is due.
    report: Option<End>,
    /// The block that [`Self::start`] has begun is open, and nothing that ends it has been sent.
    is_commit_unsent: bool,
    /// The resubmitted COMMIT is the request's only commit, so an outcome marker before it decides the request.
    pub(super) is_only_commit: bool,
    /// The end of the block does not wait for the response to the request.
    is_pipelined: bool,
    /// A request of the session has failed in a hidden block. The server logs the hidden errors of a pipelined one.
    pub(super) has_failed: bool,
    /// The end of the block, until it can be sent.
    unsent_end: Option<End>,
    /// The last CommandComplete, and the ParameterStatus messages after it.
    withheld: Vec<u8>,
    /// How the request in progress continues if it leaves a transaction block open.
    resubmission: Option<Resubmission>,
    /// The resubmitted Query, until the client is between two messages.
    unsent_query: Option<Vec<u8>>,
}

/// The commit that follows a request as a separate Query.
#[derive(Debug)]
pub(crate) struct Resubmission {
    /// The statement that was cut off the client's query string. Without one, a hidden COMMIT follows.
    pub(super) statement: Option<Vec<u8>>,
    /// The router began the block before the request, and must roll it back if the request fails.
    pub(super) is_hidden_block: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Inactive,
    /// The server responds to the client's request.
    Running,
    /// Like `Running`, but the server would not delay the last CommandComplete until the commit.
    Passing,
    /// The server responds to the statement that ends the block.
    Ending,
    /// Like `Ending`, but the statement is the client's.
    EndingVisibly,
}

impl Wrapper {
    /// BEGIN was sent, and the client's request follows.
    pub(super) fn start(&mut self, marks_endpoint: bool, outcome: Option<Id>, is_pipelined: bool) {
        (self.phase, self.is_pipelined) = (Phase::Running, is_pipelined);
        self.commit = match outcome {
            Some(id) => End::ResolvableCommit(id),
            None if marks_endpoint => End::MarkAndCommit,
            None => End::GuardAndCommit,
        };
        self.unsent_end = is_pipelined.then(|| self.next_end());
        self.is_commit_unsent = true;
    }

    /// Sets whether the next block must report its hidden changes, and by which prepared statement.
    pub(super) fn set_report(&mut self, is_needed: bool, prepared: Option<StatementId>) {
        self.report = is_needed.then_some(End::Report(prepared));
    }

    fn next_end(&mut self) -> End {
        self.report.take().unwrap_or_else(|| self.commit.clone())
    }

    /// Starts a request whose commit is resubmitted.
    pub(super) fn start_resubmitting(&mut self, resubmission: Resubmission, is_query: bool) {
        let withholds = is_query && resubmission.statement.is_none();
        self.phase = if withholds { Phase::Running } else { Phase::Passing };
        (self.resubmission, self.is_only_commit) = (Some(resubmission), false);
    }

    /// Continues a request, whose ReadyForQuery has arrived, with the confirmation of its commits.
    pub(super) fn confirm(&mut self, sql: String) {
        (self.phase, self.unsent_end) = (Phase::Ending, Some(End::Confirm(sql)));
    }

    /// Whether the request in progress will be followed by a resubmitted commit.
    pub(super) fn will_resubmit(&self) -> bool {
        self.resubmission.is_some()
    }

    /// Whether the request in progress runs in a hidden block because of the commit scope.
    pub(crate) fn is_hidden_for_scope(&self) -> bool {
        self.resubmission.as_ref().is_some_and(|resubmission| resubmission.is_hidden_block)
    }

    /// The request has left a block open. If the router commits it, the router has also begun it.
    pub(crate) fn note_open_block(&mut self) {
        if let Some(resubmission) = &mut self.resubmission {
            resubmission.is_hidden_block |= resubmission.statement.is_none();
        }
    }

    /// Whether the resubmitted Query must precede the client's next message.
    pub(crate) fn must_resubmit(&self) -> bool {
        self.unsent_query.is_some()
    }

    /// Takes the server's ReadyForQuery. Returns whether the commit is resubmitted, so that the client must not see it.
    pub(crate) fn resubmits_after(&mut self, status: u8) -> bool {
        let Some(Resubmission { statement, is_hidden_block }) = self.resubmission.take() else {
            return false;
        };
        if status != b'T' {
            if !is_hidden_block {
                self.phase = Phase::Inactive;
            }
            return false;
        }
        self.phase = if statement.is_some() { Phase::EndingVisibly } else { Phase::Ending };
        let text = statement.as_deref().unwrap_or(b"commit");
        put_message(self.unsent_query.insert(Vec::new()), b'Q', &[text, b"\0"]);
        true
    }

    pub(crate) fn is_active(&self) -> bool {
        self.phase != Phase::Inactive
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.phase == Phase::Ending
    }

    /// Takes the server's ReadyForQuery. Returns whether the block is still open, so that the client must not see it.
    pub(crate) fn continues_after(&mut self, status: u8) -> bool {
        if std::mem::take(&mut self.is_pipelined) {
            self.phase = Phase::Ending;
            return true;
        }
        if matches!(self.phase, Phase::Inactive | Phase::EndingVisibly) || status == b'I' {
            (self.phase, self.is_commit_unsent, self.report) = (Phase::Inactive, false, None);
            return false;
        }
        self.has_failed |= status != b'T';
        self.unsent_end = Some(if status == b'T' { self.next_end() } else { End::Rollback });
        self.phase = Phase::Ending;
        true
    }

    /// The buffer for a message of this type, if it must be withheld.
    pub(crate) fn withholds(&mut self, tag: u8) -> Option<&mut Vec<u8>> {
        let is_last = matches!(tag, backend::COMMAND_COMPLETE | backend::PARAMETER_STATUS);
        (self.phase == Phase::Running && is_last).then_some(&mut self.withheld)
    }

    /// The withheld messages, if they must precede a message of this type whose body starts with `first`.
    pub(crate) fn releases(&mut self, tag: u8, first: Option<u8>) -> Option<&mut Vec<u8>> {
        if self.withheld.is_empty() {
            return None;
        }
        let is_due = match tag {
            backend::READY_FOR_QUERY => first == Some(b'I'),
            backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => self.is_ending(),
            _ => !self.is_ending(),
        };
        is_due.then_some(&mut self.withheld)
    }

    /// The rest of the response to the request, once the server has sent all of it.
    pub(crate) fn take_response(&mut self) -> Option<Vec<u8>> {
        self.is_ending().then(|| std::mem::take(&mut self.withheld))
    }

    /// Whether the request runs in a hidden block whose end has not been sent.
    pub(crate) fn withholds_commit(&self) -> bool {
        self.is_commit_unsent || self.phase == Phase::Running && !self.is_pipelined
    }

    /// Whether the end of the block has been sent, but the request's own response is incomplete.
    pub(crate) fn lacks_results(&self) -> bool {
        self.phase == Phase::Running && self.is_pipelined
    }

    /// The commit has failed, so the client must not see the statement complete.
    pub(crate) fn fail(&mut self) {
        self.withheld.clear();
    }

    /// Queues the end of the hidden block once it is due and the client is between two messages.
    pub(crate) fn send_end(&mut self, inbox: &mut InputBuffer, server: &mut Connection) {
        if let Some(query) = self.unsent_query.take_if(|_| !inbox.is_passing()) {
            inbox.push_front(query);
        }
        if self.has_unsent_end() && !inbox.is_passing() {
            let mut unsent = std::mem::take(&mut server.unsent);
            self.put_end(server, &mut unsent);
            server.unsent = unsent;
        }
    }

    pub(crate) fn has_unsent_end(&self) -> bool {
        self.unsent_end.is_some()
    }

    /// Appends the end of the hidden block to `out`, if it is due.
    pub(crate) fn put_end(&mut self, server: &mut Connection, out: &mut Vec<u8>) {
        let Some(end) = self.unsent_end.take() else { return };
        let execution = |prepared: Option<StatementId>| {
            let known = prepared.filter(|id| server.prepared.is_known(*id));
            known.map(|id| format!("execute {NAME_PREFIX}{id}"))
        };
        self.is_commit_unsent &= matches!(end, End::Report(_));
        let execute = execution(match end {
            End::Report(prepared) => prepared,
            End::MarkAndCommit
            | End::ResolvableCommit(_)
            | End::GuardAndCommit
            | End::Rollback
            | End::Confirm(_) => self.prepared_marker.take(),
        });
        let marker;
        let parts = match &end {
            End::ResolvableCommit(id) => {
                marker = match execute {
                    Some(execute) => format!("{execute}('{id} ', true)"),
                    None => unprepared_outcome_marker(server)
                        .replace("$1", &format!("'{id} '"))
                        .replace("$2", "true"),
                };
                [marker.as_str(), "commit"]
            }
            End::MarkAndCommit => [execute.as_deref().unwrap_or(ENDPOINT_MARKER), "commit"],
            End::GuardAndCommit => [GUARD, "commit"],
            End::Report(_) => ["", execute.as_deref().unwrap_or(HIDDEN_CHANGES)],
            End::Rollback => ["", "rollback"],
            End::Confirm(sql) => [
                if std::mem::take(&mut server.is_bracketed) { CLOSE_BRACKET } else { "" },
                sql.as_str(),
            ],
        };
        let [check, sql] = parts.map(str::as_bytes);
        let separator: &[u8] = if check.is_empty() { b"" } else { b";" };
        put_message(out, b'Q', &[check, separator, sql, b"\0"]);
        server.unnamed = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipelined_block_is_ended_once() {
        let mut wrapper = Wrapper::default();
        wrapper.start(false, None, true);
        assert_eq!(wrapper.unsent_end.take(), Some(End::GuardAndCommit));
        assert!(wrapper.continues_after(b'T') && wrapper.is_ending());
        assert_eq!(wrapper.unsent_end, None);
        assert!(!wrapper.continues_after(b'I') && !wrapper.is_active());
    }

    #[test]
    fn a_failed_pipelined_block_is_rolled_back_after_its_end() {
        let mut wrapper = Wrapper::default();
        wrapper.start(false, None, true);
        wrapper.unsent_end = None;
        assert!(wrapper.continues_after(b'E'));
        assert_eq!(wrapper.unsent_end, None);
        assert!(wrapper.continues_after(b'E'));
        assert_eq!(wrapper.unsent_end, Some(End::Rollback));
        assert!(!wrapper.continues_after(b'I'));
    }
}
