//! Handles the loss of a checked-out server connection: determines the fate of the transaction and reports it to the
//! client.

use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_core::outcome::{CommitDurability, CommitStatus, ObservedCommit};
use synapsedb_pg::sql::traits::Flags;

use super::ClientStream;
use super::input_buffer::InputBuffer;
use crate::metrics::EndedBy;
use crate::servers::connection::Connection;
use crate::servers::session_entry::{LOOK, Termination};
use crate::session::commit::CommitState;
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
        commit: &mut CommitState,
        lost: &LostConnection,
        why: &str,
        known: CommitStatus,
    ) -> Option<Termination> {
        let node = lost.node;
        let (kept, cut, cycles) = (lost.kept, lost.is_cut, lost.cycles);
        tracing::debug!(%node, kept, cut, cycles, "lost a server connection: {why}");
        if lost.kept {
            if lost.is_cut {
                return Some(Termination::quietly(EndedBy::ServerLost));
            }
            let last = lost.fatal.clone().unwrap_or_else(|| {
                let message = format!(
                    "the connection to the PostgreSQL server of node {node} was lost: {why}"
                );
                Failure { sqlstate: "08006", message, hint: LOOK.to_owned() }.fatal()
            });
            let said = lost.cycles == 0 && lost.fatal.is_none();
            let by = if said { EndedBy::Server } else { EndedBy::ServerLost };
            return Some(Termination { by, last, moves: false });
        }
        context.worker.servers.metrics.ended(EndedBy::ServerLost);
        let said = lost.fatal.as_ref();
        let said = said.and_then(|message| messages::error_field(&message[HEADER_BYTES..], b'M'));
        self.transaction_lost(
            context,
            statements,
            commit,
            lost,
            &format!("the server connection to node {node} was lost: {}", said.unwrap_or(why)),
            known,
        )
    }

    /// Responds to the requests on a lost connection with their known outcome. The session continues unless the client
    /// has received part of a message, or relies on session state that was lost.
    pub(crate) fn transaction_lost(
        &mut self,
        context: &SessionContext,
        statements: &mut SessionStatements,
        commit: &mut CommitState,
        lost: &LostConnection,
        why: &str,
        known: CommitStatus,
    ) -> Option<Termination> {
        statements.named.skip_all();
        if lost.is_cut {
            commit.requests.lose();
            return Some(Termination::quietly(EndedBy::ServerLost));
        }
        let may_have_committed =
            (lost.cycles > 0 || self.inbox.is_batch_open()) && lost.may_have_committed();
        self.report_outcome(context, commit, lost, why, known);
        lost.unsaved.is_lost(if may_have_committed { known } else { CommitStatus::Aborted }).then(
            || {
                let message =
                    format!("terminating connection because its session state was lost: {why}");
                Termination::telling(EndedBy::ServerLost, &Failure::new("08006", message, LOOK))
            },
        )
    }

    fn report_outcome(
        &mut self,
        context: &SessionContext,
        commit: &mut CommitState,
        lost: &LostConnection,
        why: &str,
        known: CommitStatus,
    ) {
        let (pending, completed) = commit.requests.lose();
        let in_transaction = lost.status != b'I';
        if lost.cycles == 0 && !self.inbox.is_batch_open() && !in_transaction {
            return;
        }
        let in_flight = lost.cycles > 0 || self.inbox.is_batch_open();
        let failure = lost.failure(in_flight, why, known);
        if in_flight && lost.may_have_committed() {
            context.worker.servers.metrics.outcome(known);
        }
        if in_transaction && !(in_flight && lost.traits.has(Flags::END)) {
            self.responder.abort();
        }
        let mut cycles = lost.cycles;
        let mut failure = failure;
        if let (
            Some(pending),
            CommitStatus::Committed(ObservedCommit { promise: CommitDurability::Local, .. }),
        ) = (pending, known)
        {
            let chains = pending.chains();
            if let Some(answer) = pending.answer(completed) {
                self.unsent.extend_from_slice(&answer);
                (cycles, failure) =
                    (cycles.saturating_sub(1), lost.failure(true, why, CommitStatus::Unknown));
                if chains {
                    // The transaction that the request began is lost.
                    self.responder.abort();
                    failure = rolled_back(why);
                }
                self.responder.ready(&mut self.unsent);
                if cycles == 0 && !self.inbox.is_batch_open() && !chains {
                    self.inbox.discard_rest();
                    return;
                }
            }
        }
        let error = failure.error();
        for _ in 0..cycles {
            self.unsent.extend_from_slice(&error);
            self.responder.ready(&mut self.unsent);
        }
        if self.inbox.is_batch_open() {
            self.unsent.extend_from_slice(&error);
            self.responder.skip();
        } else if cycles == 0 {
            self.responder.fail_next(failure);
        }
        self.inbox.discard_rest();
        self.inbox.set_batch_open(false);
    }
}

/// The last state of a lost server connection.
pub(crate) struct LostConnection {
    pub(crate) node: NodeId,
    /// The process id of the server's session.
    pub(crate) pid: u32,
    /// The server is unresponsive, so it cannot report the outcome.
    pub(crate) hangs: bool,
    /// The transaction status of the last ReadyForQuery.
    status: u8,
    /// The number of ReadyForQuery messages that the client is waiting for.
    cycles: usize,
    /// The client has received only part of the last message.
    is_cut: bool,
    /// The ErrorResponse with which the server ended the session.
    fatal: Option<Bytes>,
    /// The session keeps its server connection.
    kept: bool,
    /// No request in flight can commit: the request begins a transaction block, or the router withholds the commit.
    cannot_commit: bool,
    traits: Flags,
    unsaved: UnsavedState,
}

impl LostConnection {
    pub(crate) fn new(
        context: &SessionContext,
        inbox: &InputBuffer,
        commit: &CommitState,
        settings: &ClientSettings,
        server: &Connection,
    ) -> Self {
        let traits = settings.traits();
        Self {
            unsaved: settings.unsaved,
            node: server.node(),
            pid: server.cancel.pid(),
            hangs: false,
            status: server.status,
            cycles: server.expected.cycles(),
            is_cut: server.passing > 0,
            fatal: server.fatal.clone(),
            kept: context.keeps_server(),
            cannot_commit: commit.withholds_commit()
                || commit.requests.opens()
                    && server.expected.cycles() == 1
                    && !inbox.is_batch_open(),
            traits: if commit.warnings.is_confirming() {
                traits.with(Flags::WRITES)
            } else {
                traits
            },
        }
    }

    /// Whether the requests in progress end a transaction that may have written.
    fn may_have_committed(&self) -> bool {
        let commits = (self.traits.has(Flags::END) || self.status == b'I') && !self.cannot_commit;
        // Any function may write.
        commits && self.traits.has(Flags::WRITES.with(Flags::CALLS))
    }

    /// The error that reports the outcome of the lost work, as far as it is known.
    fn failure(&self, in_flight: bool, why: &str, known: CommitStatus) -> Failure {
        if !in_flight || !self.may_have_committed() {
            return rolled_back(why);
        }
        match known {
            CommitStatus::Unknown => Failure {
                sqlstate: "08007",
                message: format!("{why}; it is unknown whether the transaction took effect"),
                hint: "Check whether the transaction took effect before retrying it.".to_owned(),
            },
            CommitStatus::Aborted => Failure {
                sqlstate: "40001",
                message: format!("{why}; the transaction did not take effect"),
                hint: "Retry the transaction. The session is still open.".to_owned(),
            },
            CommitStatus::Committed(ObservedCommit {
                promise: CommitDurability::Local, ..
            }) => Failure {
                sqlstate: "08007",
                message: format!("{why}; the transaction took effect, but its response was lost"),
                hint: "Do not retry the transaction. Query its results instead.".to_owned(),
            },
            CommitStatus::Committed(ObservedCommit {
                promise: CommitDurability::Members, ..
            }) => Failure {
                sqlstate: "08007",
                message: format!(
                    "{why}; the commit was not confirmed by enough members, and may be discarded in a failover"
                ),
                hint: "Check whether the transaction took effect before retrying it.".to_owned(),
            },
        }
    }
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

fn rolled_back(why: &str) -> Failure {
    Failure {
        sqlstate: "40001",
        message: format!("{why}; the transaction was rolled back"),
        hint: "Retry the transaction. The session is still open.".to_owned(),
    }
}
