//! Finds requests for advisory locks among the messages that are not routed to the primary. Such a request waits until
//! the session has moved to the primary (see `advisory_locks`), or is replaced with an error.

use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{advisory, prepared_names};

use super::{Forwarder, Step};
use crate::config::Endpoint;
use crate::session::advisory_locks::LockAction;
use crate::session::router_settings::raise;
use crate::session::transaction_move::Obstacle;
use crate::session::{Session, statements};
use crate::wire::messages::{HEADER_BYTES, header, second_text, split_text};

/// A request with one of these traits may call a function, or starts a transaction that may.
const MAY_CALL: Flags = Flags::CALLS.with(Flags::MAY_HOLD).with(Flags::BEGIN);

impl Session {
    /// The text and the traits of a prepared statement.
    pub(super) fn prepared_text(&self, name: &[u8]) -> Option<(&[u8], Flags)> {
        if name.is_empty() {
            let is_known = !self.unnamed.body().is_empty();
            return is_known.then(|| (self.unnamed.text(), self.unnamed.traits()));
        }
        self.prepared.get(name).map(|known| (statements::text(&known.body), known.traits))
    }

    /// The traits of the text of a Parse.
    pub(super) fn parsed_traits(&self, text: &[u8]) -> Flags {
        let known = self.prepared_text(b"").filter(|(unnamed, _)| *unnamed == text);
        known.map_or_else(|| self.worker.traits(text), |(_, traits)| traits)
    }

    /// Whether a query string may acquire an advisory lock, also by EXECUTE of a statement that Parse has prepared.
    fn takes_lock(&self, text: &[u8], traits: Flags) -> bool {
        let functions = &self.locks.functions;
        let may_execute =
            traits.has(Flags::UTILITY) && traits.has(Flags::WRITES) && !self.prepared.is_empty();
        functions.takes_lock(text, traits)
            || may_execute
                && prepared_names::executed(text).iter().any(|name| {
                    let known = self.prepared_text(name.as_bytes());
                    known.is_some_and(|(text, traits)| functions.takes_lock(text, traits))
                })
    }
}

impl<'a> Forwarder<'a, '_> {
    /// Handles a Query, of which `text` may be only the beginning. Returns `None` if it continues as usual.
    pub(super) fn route_query(&mut self, text: &[u8], seen: Flags, length: usize) -> Option<Step> {
        if !self.may_be_off_primary() {
            return None;
        }
        let locks = self.session.takes_lock(text, seen);
        match text.len() + 1 < length {
            true => self.route_call(locks, seen, None, length),
            false => self.route_call(locks, seen, Some(text), length),
        }
    }

    /// Handles a FunctionCall or a message of the extended protocol. Returns `None` if it continues as usual.
    pub(super) fn route_message(&mut self, tag: u8, length: usize) -> Option<Step> {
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
        if !self.session.inbox.is_batch_open() {
            if tag == b'P' && head.len() < length && length <= self.session.worker.query_bytes_max()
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

    /// The part of the body of the message at `at` that has arrived.
    pub(super) fn received(&self, at: usize, length: usize) -> &'a [u8] {
        let body = &self.data[at + HEADER_BYTES..];
        &body[..body.len().min(length)]
    }

    fn may_be_off_primary(&self) -> bool {
        self.session.entry.route.get().to == Endpoint::Read
            && self.session.baseline.dedicated != Some("replication")
    }

    /// Handles a Query or FunctionCall.
    fn route_call(
        &mut self,
        locks: bool,
        traits: Flags,
        text: Option<&[u8]>,
        length: usize,
    ) -> Option<Step> {
        if !self.session.inbox.is_batch_open()
            && let Some(step) = self.start_request(locks, traits)
        {
            return Some(step);
        }
        if !locks || self.session.stays_on_primary(self.server) {
            match text {
                Some(text) => self.session.locks.history.note(text, traits),
                None => self.session.locks.history.note_unknown(),
            }
            return None;
        }
        let sql = self.lock_refusal();
        Some(self.replace_with_error(&sql, length))
    }

    fn route_bind(&mut self, name: &[u8]) {
        let session = &mut *self.session;
        let mut history = std::mem::take(&mut session.locks.history);
        let known = session.prepared_text(name);
        match known {
            Some((text, traits)) => history.note(text, traits),
            None => history.note_unknown(),
        }
        let locks = known.is_some_and(|(text, traits)| session.takes_lock(text, traits));
        session.locks.history = history;
        if locks && !session.stays_on_primary(self.server) {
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
                    (text, self.session.parsed_traits(text))
                }),
                b'B' => second_text(body)
                    .filter(|name| !name.is_empty() || !replaces_unnamed)
                    .and_then(|name| self.session.prepared_text(name)),
                b'S' | b'Q' | b'F' => break,
                _ => None,
            };
            if let Some((text, traits)) = found {
                if self.session.takes_lock(text, traits) {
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
        let (state, is_idle) = (&self.session.locks, self.server.status == b'I');
        if state.obstacle.is_some() || self.server.expected.is_copying() {
            return None;
        }
        // A connection pool's check or reset is not the retry.
        let is_retry =
            state.retries_on_primary && is_idle && traits.has(MAY_CALL.with(Flags::WRITES));
        let action = if locks || is_retry {
            LockAction::MoveToPrimary
        } else if is_idle
            && traits.has(MAY_CALL)
            && !state.has_loaded
            && state.functions.is_stale(&self.session.worker)
        {
            LockAction::LoadFunctions
        } else {
            return None;
        };
        if matches!(action, LockAction::MoveToPrimary) && self.session.stays_on_primary(self.server)
        {
            self.session.locks.retries_on_primary = false;
            return None;
        }
        if self.is_busy() {
            return Some(self.wait());
        }
        self.session.locks.retries_on_primary &= !is_retry;
        self.session.locks.due = Some(action);
        Some(Step::More)
    }

    /// The statement that raises the error for a lock request that cannot move.
    fn lock_refusal(&mut self) -> String {
        const ROUTE: &str =
            "use the write endpoint, or set synapsedb.route = write when connecting";
        let (locks, node) = (&mut self.session.locks, self.server.node());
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
}
