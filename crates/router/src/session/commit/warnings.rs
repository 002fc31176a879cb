//! Reports a commit whose wait for other members was cancelled as an error. PostgreSQL reports a warning and success,
//! but the transaction may still be discarded in a failover. If the agent itself canceled the wait, it is asked to
//! confirm the commit, and the client sees an ordinary success. So does a client whose own cancel request has reached
//! the wait, once the outcome marker proves the commit.
//!
//! `client_min_messages = error` suppresses that warning, so a marker lowers the setting for its commit. A request
//! without a marker, or whose deferred triggers can raise the setting again, is followed by a commit of the router
//! (see `confirmation`).

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use synapsedb_pg::wire::backend;

use super::CommitState;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::session::downstream::Action;
use crate::wire::messages::{Failure, error_field, is_canceled_wait};

/// The state of the request in progress with respect to that warning.
#[derive(Default)]
pub(crate) struct CommitWarnings {
    /// A marker has lowered `client_min_messages` for the commit: the client did not request warnings.
    are_unwanted: bool,
    /// The request is complete, and the router's own commit is in progress.
    is_confirming: bool,
    has_request_failed: bool,
    /// The client has received the error, so the rest of the response is dropped.
    has_failed: bool,
    /// The request to the agent or a second connection. The rest of the server's response waits for it.
    confirmation: Option<LocalBoxFuture<'static, bool>>,
    /// The result of that request, until the warning or ReadyForQuery is processed.
    is_confirmed: Option<bool>,
}

impl CommitState {
    /// Takes the ReadyForQuery of a request that leaves no transaction open. Returns whether it is withheld because the
    /// request's commits must be confirmed first.
    pub(crate) fn confirms_request(&mut self, server: &Connection) -> bool {
        let is_due = (server.is_bracketed || self.confirmation.is_due) && !self.warnings.has_failed;
        if is_due {
            self.warnings.is_confirming = true;
            self.wrapper.confirm(self.confirmation.statement(server));
            self.confirmation.is_due = false;
        }
        is_due
    }

    /// Takes a ReadyForQuery after which the router cannot commit on the same connection. Returns whether it must be
    /// processed again after [`CommitWarnings::poll_confirmation`].
    pub(crate) fn confirms_elsewhere(
        &mut self,
        context: &SessionContext,
        server: &Connection,
    ) -> bool {
        let warnings = &mut self.warnings;
        if warnings.is_confirmed.is_some() || warnings.has_failed || warnings.has_request_failed {
            return false;
        }
        warnings.confirmation = Some(self.confirmation.on_second_connection(context, server));
        true
    }

    /// Whether this NoticeResponse must be processed again after [`CommitWarnings::poll_confirmation`].
    pub(crate) fn awaits_confirmation(
        &mut self,
        context: &SessionContext,
        server: &Connection,
        notice: &[u8],
    ) -> bool {
        if self.warnings.is_confirmed.is_some() || !is_canceled_wait(notice) {
            return false;
        }
        let cluster = context.cluster();
        let Some(replication) = cluster.replication_of(&context.account.database) else {
            return false;
        };
        let (node, pid) = (server.node(), server.cancel.pid());
        // The client's cancel request was meant for the statement, and has arrived too late.
        let is_late =
            context.entry.has_sent_cancel.get() && self.requests.sent.is_first_resolvable();
        let resolution = self.requests.resolution(context, server).ok().filter(|_| is_late);
        self.warnings.confirmation = Some(Box::pin(async move {
            match resolution {
                Some(resolution) => resolution.confirms_canceled_wait().await,
                None => replication.confirm_commit(node, pid).await,
            }
        }));
        true
    }
}

impl CommitWarnings {
    /// The error that precedes the current ReadyForQuery, if a second connection has failed to confirm the request.
    pub(crate) fn take_unconfirmed(&mut self) -> Option<Bytes> {
        let has_failed = !self.is_confirmed.take()?;
        self.has_failed |= has_failed;
        has_failed.then(canceled_wait)
    }

    /// Takes an ErrorResponse. An error of the router's own commit is replaced, because it rolls nothing back.
    pub(crate) fn take_error(&mut self, error: &[u8]) -> Option<Action> {
        self.has_request_failed |= !self.is_confirming;
        let is_own = self.is_confirming && error_field(error, b'V') == Some("ERROR");
        is_own.then(|| {
            if self.follows_error() { Action::Drop } else { Action::Replace(canceled_wait()) }
        })
    }

    /// Whether the client has received 08007 for the request in progress.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether the router's own commit follows a failed request, which must not get a second error.
    pub(crate) fn follows_error(&self) -> bool {
        self.is_confirming && self.has_request_failed
    }

    /// The client receives ReadyForQuery.
    pub(crate) fn responded(&mut self) {
        *self = Self::default();
    }

    /// Takes the DataRow of a marker, whose last column shows whether it has lowered `client_min_messages`.
    pub(crate) fn note_marker(&mut self, row: &[u8]) {
        self.are_unwanted |= row.ends_with(b"warning");
    }

    /// The commit that followed the marker is over.
    pub(crate) fn statement_ended(&mut self) {
        self.are_unwanted = false;
    }

    /// Waits for the agent's response, if a request is pending. Returns whether a request was pending.
    pub(crate) fn poll_confirmation(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(confirmation) = &mut self.confirmation else { return Poll::Ready(false) };
        self.is_confirmed = Some(ready!(confirmation.as_mut().poll(cx)));
        self.confirmation = None;
        Poll::Ready(true)
    }

    /// Treats the commit as unconfirmed, for a caller that cannot wait. Returns whether a request was pending.
    pub(crate) fn abandon_confirmation(&mut self) -> bool {
        self.is_confirmed = self.confirmation.take().map(|_| false);
        self.is_confirmed.is_some()
    }

    /// Whether the current NoticeResponse is obsolete because its commit has been confirmed.
    pub(crate) fn take_confirmed(&mut self) -> bool {
        self.is_confirmed.take().unwrap_or(false)
    }

    /// The error that replaces this NoticeResponse, if it reports a cancelled wait.
    pub(crate) fn error_for(&mut self, notice: &[u8]) -> Option<Bytes> {
        if !is_canceled_wait(notice) {
            return None;
        }
        self.has_failed = true;
        Some(canceled_wait())
    }

    /// Whether the server sent this NoticeResponse only because of the marker.
    pub(crate) fn is_unwanted(&self, notice: &[u8]) -> bool {
        self.are_unwanted && error_field(notice, b'V') == Some("WARNING")
    }

    /// Whether a message of this type is dropped because it follows the error.
    pub(crate) fn drops(&self, tag: u8) -> bool {
        self.has_failed
            && !matches!(
                tag,
                backend::READY_FOR_QUERY
                    | backend::PARAMETER_STATUS
                    | backend::NOTIFICATION_RESPONSE
                    | backend::COPY_IN_RESPONSE
            )
    }
}

fn canceled_wait() -> Bytes {
    let failure = Failure {
        sqlstate: "08007",
        message: "the wait for other members to confirm the commit was cancelled; the transaction is committed \
                  on its node, but may be discarded in a failover"
            .to_owned(),
        hint: "Check whether the transaction took effect before retrying it. If some of its rows could not be \
               replicated, `synapsedb repl quarantine` lists them.".to_owned(),
    };
    failure.error()
}
