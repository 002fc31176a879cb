//! Finds requests for advisory locks among the messages that are not routed to the primary. Such a request waits until
//! the session has moved to the primary (see `transaction_move`), or is replaced with an error.

use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{advisory, prepared_names};

use super::history::Obstacle;
use super::{MoveAction, MoveState};
use crate::config::Endpoint;
use crate::servers::session_entry::Route;
use crate::session::routing::router_settings::raise;
use crate::session::statements::{self, SessionStatements};
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Forwarder, Step};
use crate::wire::messages::{HEADER_BYTES, header, second_text, split_text};

/// A request with one of these traits may call a function, or starts a transaction that may.
const MAY_CALL: Flags = Flags::CALLS.with(Flags::MAY_HOLD).with(Flags::BEGIN);

impl MoveState {
    /// Whether a query string may acquire an advisory lock, also by EXECUTE of a statement that Parse has prepared.
    pub(crate) fn takes_lock(
        &self,
        statements: &SessionStatements,
        text: &[u8],
        traits: Flags,
    ) -> bool {
        let functions = &self.functions;
        let may_execute =
            traits.has(Flags::UTILITY) && traits.has(Flags::WRITES) && !statements.named.is_empty();
        functions.takes_lock(text, traits)
            || may_execute
                && prepared_names::executed(text).iter().any(|name| {
                    let known = statements.prepared_text(name.as_bytes());
                    known.is_some_and(|(text, traits)| functions.takes_lock(text, traits))
                })
    }
}

impl Forwarder<'_, '_> {
    /// Handles a Query, of which `text` may be only the beginning. Returns `None` if it continues as usual.
    pub(crate) fn route_query(&mut self, text: &[u8], seen: Flags, length: usize) -> Option<Step> {
        if !self.may_be_off_primary() {
            return None;
        }
        let locks = self.moves.takes_lock(self.statements, text, seen);
        match text.len() + 1 < length {
            true => self.route_call(locks, seen, None, length),
            false => self.route_call(locks, seen, Some(text), length),
        }
    }

    /// Handles a FunctionCall or a message of the extended protocol. Returns `None` if it continues as usual.
    pub(crate) fn route_message(&mut self, tag: u8, length: usize) -> Option<Step> {
        if !self.may_be_off_primary() || !matches!(tag, b'F' | b'P' | b'B' | b'D' | b'C') {
            return None;
        }
        let head = self.received(self.at, length);
        if tag == b'F' {
            let Some(oid) = head.first_chunk().filter(|_| length >= 4) else {
                return (length >= 4).then_some(Step::More);
            };
            let locks = advisory::is_lock_function(u32::from_be_bytes(*oid));
            return self.route_call(locks, Flags::default(), None, length);
        }
        if !self.client.inbox.is_batch_open() {
            if tag == b'P' && head.len() < length && length <= self.context.worker.query_bytes_max()
            {
                return Some(Step::More);
            }
            let (locks, traits) = self.scan_batch();
            if let Some(step) = self.start_request(locks, traits) {
                return Some(step);
            }
        }
        if tag == b'B' && self.may_be_off_primary() {
            self.route_bind(second_text(head)?);
        }
        None
    }

    fn may_be_off_primary(&self) -> bool {
        self.context.route().to == Endpoint::Read && !self.context.is_replication()
    }

    /// Handles a Query or FunctionCall.
    fn route_call(
        &mut self,
        locks: bool,
        traits: Flags,
        text: Option<&[u8]>,
        length: usize,
    ) -> Option<Step> {
        if !self.client.inbox.is_batch_open()
            && let Some(step) = self.start_request(locks, traits)
        {
            return Some(step);
        }
        if !locks || self.stays_on_primary() {
            match text {
                Some(text) => self.moves.history.note(text, traits),
                None => self.moves.history.note_unknown(),
            }
            return None;
        }
        let sql = self.lock_refusal();
        Some(self.replace_with_error(&sql, length))
    }

    fn route_bind(&mut self, name: &[u8]) {
        let known = self.statements.prepared_text(name);
        match known {
            Some((text, traits)) => self.moves.history.note(text, traits),
            None => self.moves.history.note_unknown(),
        }
        let locks = known
            .is_some_and(|(text, traits)| self.moves.takes_lock(self.statements, text, traits));
        if locks && !self.stays_on_primary() {
            // After this error, the server skips the Bind.
            let sql = self.lock_refusal();
            self.run_once(&sql);
        }
    }

    /// Whether the batch that starts here prepares or binds a lock request, and its traits, as far as it has arrived.
    fn scan_batch(&self) -> (bool, Flags) {
        let (mut at, mut all, mut replaces_unnamed) = (self.at, Flags::default(), false);
        while let Some(Ok(Some((tag, length)))) = self.data.get(at..).map(header) {
            let body = self.received(at, length);
            let found = match tag {
                b'P' => split_text(body).map(|(name, rest)| {
                    replaces_unnamed |= name.is_empty();
                    let text = statements::text(rest);
                    (text, self.statements.parsed_traits(self.context, text))
                }),
                b'B' => second_text(body)
                    .filter(|name| !name.is_empty() || !replaces_unnamed)
                    .and_then(|name| self.statements.prepared_text(name)),
                b'S' | b'Q' | b'F' => break,
                _ => None,
            };
            if let Some((text, traits)) = found {
                if self.moves.takes_lock(self.statements, text, traits) {
                    return (true, traits);
                }
                all |= traits;
            }
            at += HEADER_BYTES + length;
        }
        (false, all)
    }

    /// Holds back the first message of a request if the session must move, or load the functions, first.
    fn start_request(&mut self, locks: bool, traits: Flags) -> Option<Step> {
        let (state, is_idle) = (&*self.moves, self.server.status == b'I');
        if state.obstacle.is_some() || self.server.expected.is_copying() {
            return None;
        }
        // A connection pool's check or reset is not the retry.
        let is_retry =
            state.retries_on_primary && is_idle && traits.has(MAY_CALL.with(Flags::WRITES));
        let action = if locks || is_retry {
            MoveAction::MoveToPrimary
        } else if is_idle
            && traits.has(MAY_CALL)
            && !state.has_loaded
            && state.functions.is_stale(&self.context.worker)
        {
            MoveAction::LoadFunctions
        } else {
            return None;
        };
        if matches!(action, MoveAction::MoveToPrimary) && self.stays_on_primary() {
            self.moves.retries_on_primary = false;
            return None;
        }
        if self.is_busy() {
            return Some(self.wait());
        }
        self.moves.retries_on_primary &= !is_retry;
        Some(self.stop_for(StopReason::Move(action)))
    }

    /// The statement that raises the error for a lock request that cannot move.
    fn lock_refusal(&mut self) -> String {
        const ROUTE: &str =
            "use the write endpoint, or set synapsedb.route = write when connecting";
        let (locks, node) = (&mut *self.moves, self.server.node());
        let message = "cannot take an advisory lock because the session cannot move to the primary";
        let (sqlstate, cause, hint) = match &locks.obstacle {
            Some(Obstacle::Unreachable(failure)) => {
                return raise(failure.sqlstate, &failure.message, "No lock was taken.", &failure.hint);
            }
            Some(Obstacle::Route) => (
                "0A000",
                format!("synapsedb.route selects node {node}"),
                "Reset synapsedb.route, or connect to the node's server for a lock on that node only.".to_owned(),
            ),
            Some(Obstacle::State(state)) => (
                "0A000",
                format!("the session has state on node {node} ({state})"),
                format!("Take the lock before creating that state, {ROUTE}."),
            ),
            Some(Obstacle::Transaction) | None => {
                locks.retries_on_primary = true;
                (
                    "40001",
                    format!("the transaction has already done work on node {node}"),
                    format!(
                        "Retry the transaction, which will then start on the primary. To avoid this error, take the \
                         lock first in the transaction, {ROUTE}."
                    ),
                )
            }
        };
        let detail =
            format!("Advisory locks are taken on the primary, but {cause}. No lock was taken.");
        raise(sqlstate, message, &detail, &hint)
    }

    /// If the connection is a writable one to the primary, makes the session one that the primary's lease protects and
    /// that a change of the primary ends. Returns whether it did.
    fn stays_on_primary(&mut self) -> bool {
        let primary = self.context.cluster().state.borrow().primary;
        let stays = primary == Some(self.server.node()) && !self.context.route().guarded;
        if stays {
            self.context.entry.route.set(Route::at(Endpoint::Write));
            // A function may take a session-level lock.
            self.settings.add_traits(Flags::MAY_HOLD);
        }
        stays
    }
}
