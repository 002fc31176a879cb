//! Confirms commits for which `client_min_messages = error` may hide a canceled wait, because no marker prevents that.
//!
//! The router commits once more, with warnings enabled, before the client receives ReadyForQuery. If the client's
//! connection has an open transaction or further requests, it does so on a second connection.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use synapsedb_pg::quote;
use synapsedb_pg::sql::effects::{Effect, Effects};

use super::marker_sql::CONFIRM;
use crate::servers::connection::{self, Connection};
use crate::session::context::SessionContext;
use crate::session::effects::SessionEffects;

/// How long a second connection waits. The client cannot cancel it, and its open transaction could block decoding.
const TIMEOUT: Duration = Duration::from_secs(30);
const CLASS: &str = "synchronous_commit";
/// The effects of code that can set `client_min_messages` for one transaction, unseen by the router.
const HIDDEN_SETTERS: &[Effect] = &[Effect::Unknown, Effect::SuppressesWarnings];

/// The state that determines whether and how a session's commits are confirmed.
#[derive(Default)]
pub(crate) struct Confirmation {
    /// The effects of the statements since the server connection was assigned.
    effects: Effects,
    /// A request in progress may commit without a marker and without warnings.
    pub(crate) is_due: bool,
    /// The current transaction has run code that can suppress warnings.
    has_hidden_setter: bool,
    /// The current transaction has created a cursor or a trigger that can run such code during the commit.
    has_deferred_code: bool,
    /// A confirmation becomes due if the marker of the request in progress finds that the transaction has written.
    awaits_marker: bool,
}

impl Confirmation {
    pub(super) fn note_effects(&mut self, effects: &Effects) {
        self.effects.add(&effects.without_items());
        self.has_hidden_setter |= effects.has(HIDDEN_SETTERS);
        self.has_deferred_code |= effects.has(&[Effect::DefersCode]);
    }

    /// Whether code can write during the commit, after the marker has found no write.
    pub(super) fn has_deferred_code(&self) -> bool {
        self.has_deferred_code
    }

    pub(crate) fn may_be_due(&self) -> bool {
        self.is_due || self.awaits_marker
    }

    /// The last request in progress has its response, with this transaction status.
    pub(crate) fn responded(&mut self, status: u8) {
        (self.is_due, self.awaits_marker) = (false, false);
        self.has_hidden_setter &= status != b'I';
        self.has_deferred_code &= status != b'I';
    }

    pub(super) fn may_lack_warnings(&self, server: &Connection) -> bool {
        server.starts_without_warnings
            || self.effects.has(&[Effect::SuppressesWarnings])
            || server.applied.get("client_min_messages").is_some_and(|level| level == "error")
    }

    /// The current request may commit where no marker can be inserted.
    pub(super) fn note_unmarked(&mut self, context: &SessionContext, server: &Connection) {
        self.is_due |= self.may_lack_warnings(server)
            && !context.route().guarded
            && context.worker.markers.may_mark(&context.account.database);
    }

    /// A marker precedes the commit of the current request. Deferred triggers and held cursors run after it.
    pub(super) fn note_marked(&mut self, session: &SessionEffects) {
        // The query of a new cursor can make the transaction's only write.
        self.is_due |= self.has_hidden_setter && self.has_deferred_code;
        self.awaits_marker |= self.has_hidden_setter && session.are_deferred(HIDDEN_SETTERS);
    }

    /// A marker has returned its row.
    pub(crate) fn note_write(&mut self) {
        self.is_due |= std::mem::take(&mut self.awaits_marker);
    }

    /// A request in a bracket commits, and its connection may not be free afterwards.
    pub(crate) fn note_bracketed_commit(&mut self) {
        self.is_due |= self.has_hidden_setter;
    }

    /// The confirming commit, in the strongest class that the request may have used. The server's current setting
    /// decides whether the commit is needed, unless a confirmation is due or the request may have suppressed warnings
    /// only temporarily.
    pub(super) fn statement(&self, server: &Connection) -> String {
        let class = match server.applied.get(CLASS).map(String::as_str) {
            _ if self.effects.has(&[Effect::AwaitsApply]) => "'remote_apply'",
            Some("remote_apply") => "'remote_apply'",
            _ if self.effects.has(&[Effect::AwaitsFlush]) => "'on'",
            Some("on" | "remote_write") => "'on'",
            Some(_) | None => "null",
        };
        let is_needed = self.is_due || self.effects.has(HIDDEN_SETTERS);
        CONFIRM.replace("$1", class) + if is_needed { " or true" } else { "" }
    }

    /// Commits on a second connection. The result is whether the members have confirmed that commit.
    pub(super) fn on_second_connection(
        &self,
        context: &SessionContext,
        server: &Connection,
    ) -> LocalBoxFuture<'static, bool> {
        let (worker, account) = (Rc::clone(&context.worker), Rc::clone(&context.account));
        let (baseline, address) = (Rc::clone(&context.baseline), Rc::clone(&server.cancel.address));
        let set =
            server.applied.get(CLASS).map(|it| format!("set {CLASS} = {};", quote::literal(it)));
        let sql = set.unwrap_or_default() + &self.statement(server);
        Box::pin(async move {
            let opened =
                connection::open_for(&account, &address, &baseline.parameters, &worker.servers);
            let mut second = match opened.await {
                Ok(opened) => opened.server,
                Err(error) => {
                    tracing::warn!("could not connect to confirm a commit: {error}");
                    return false;
                }
            };
            let result = tokio::time::timeout(TIMEOUT, second.ask(&sql)).await;
            if result.is_err() {
                // A waiting backend does not notice that its connection is closed.
                let _ = second.cancel.send(&worker.servers).await;
            }
            matches!(result, Ok(Ok(_))) && !second.has_canceled_wait
        })
    }
}
