//! Finds requests for advisory locks among the messages that are not routed to the primary. Such a request waits until
//! the session has moved to the primary (see `transaction_move`), or is replaced with an error. A request with unknown
//! effects moves too if it can.

use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::traits::Flags;

use super::MoveAction;
use super::history::Obstacle;
use crate::config::Endpoint;
use crate::servers::session_entry::Route;
use crate::session::effects::Examination;
use crate::session::routing::router_settings::raise;
use crate::session::statements;

use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Message, Plan, Planner};
use crate::wire::messages::{second_text, split_text};

/// A request with one of these traits may call a function, or starts a transaction that may.
const MAY_CALL: Flags = Flags::CALLS.with(Flags::MAY_HOLD).with(Flags::BEGIN);

impl Planner<'_, '_> {
    /// Handles a Query, of which `text` may be only the beginning. Returns `None` if it continues as usual.
    pub(crate) fn route_query(&mut self, text: &[u8], seen: Flags) -> Option<Plan> {
        if !self.may_be_off_primary() {
            return None;
        }
        match text.len() + 1 < self.message.length {
            true => self.route_call(seen, None),
            false => self.route_call(seen, Some(text)),
        }
    }

    /// Handles a FunctionCall or a message of the extended protocol. Returns `None` if it continues as usual.
    pub(crate) fn route_message(&mut self) -> Option<Plan> {
        let Message { tag, length, .. } = self.message;
        if !self.may_be_off_primary() || !matches!(tag, b'F' | b'P' | b'B' | b'D' | b'C') {
            return None;
        }
        let head = self.message.received();
        if tag == b'F' {
            if head.len() < 4 {
                return (length >= 4).then_some(Plan::AwaitInput);
            }
            return self.route_call(Flags::default(), None);
        }
        if !self.client.inbox.is_batch_open() {
            if tag == b'P' && head.len() < length && length <= self.context.worker.query_bytes_max()
            {
                return Some(Plan::AwaitInput);
            }
            let (needs_primary, traits) = self.scan_batch();
            if let Some(plan) = self.start_request(needs_primary, traits) {
                return Some(plan);
            }
        }
        if tag == b'B' && self.may_be_off_primary() {
            self.route_bind(second_text(head)?);
        }
        None
    }

    pub(crate) fn may_be_off_primary(&self) -> bool {
        self.context.route().to == Endpoint::Read && !self.context.is_replication()
    }

    fn takes_lock(&self) -> bool {
        self.settings.effects.current().effects.has(&[Effect::AdvisoryLock])
    }

    /// Whether a statement may take an advisory lock, or on a reader, would pin it or read an unlogged table.
    fn needs_primary(&self, statement: &Examination) -> bool {
        let Examination { effects, traits, .. } = statement;
        let is_unknown = effects.has(&[Effect::Unknown]) && effects.has(&[Effect::Volatile]);
        let prefers = match self.client.pacing.is_on_reader() {
            true => {
                (is_unknown || statement.may_pin() || effects.has(&[Effect::Unreplicated]))
                    && !traits.has(Flags::MAY_HOLD.with(Flags::SETS_UNNAMED))
            }
            false => is_unknown,
        };
        // A session with its own backend moves only once, and could not do so later.
        let must_leave = self.client.pacing.is_on_reader() && self.context.has_own_backend();
        effects.has(&[Effect::AdvisoryLock])
            || must_leave && (prefers || effects.hides_state() || statement.is_stale)
            || prefers
                && self.routing.reading.only.is_none()
                && self.context.baseline.dedicated.is_none()
                && self.context.worker.routes.pick(Endpoint::Write, &self.routing.reading).is_ok()
    }

    /// Handles a Query or FunctionCall.
    fn route_call(&mut self, traits: Flags, text: Option<&[u8]>) -> Option<Plan> {
        if !self.client.inbox.is_batch_open()
            && let Some(plan) =
                self.start_request(self.needs_primary(self.settings.effects.current()), traits)
        {
            return Some(plan);
        }
        if !self.takes_lock() || self.stays_on_primary() {
            match text {
                Some(text) => self.moves.history.note(text, traits),
                None => self.moves.history.note_unknown(),
            }
            return None;
        }
        let sql = self.lock_refusal();
        Some(Plan::Refuse(sql))
    }

    fn route_bind(&mut self, name: &[u8]) {
        let known = self.statements.prepared_text(name);
        match known {
            Some((text, traits)) => self.moves.history.note(text, traits),
            None => self.moves.history.note_unknown(),
        }
        if self.takes_lock() && !self.stays_on_primary() {
            // After this error, the server skips the Bind.
            let sql = self.lock_refusal();
            self.run_once(&sql);
        }
    }

    /// Whether the batch that starts here needs the primary, and its traits, as far as it has arrived.
    fn scan_batch(&self) -> (bool, Flags) {
        let (mut all, mut replaces_unnamed) = (Flags::default(), false);
        for message @ Message { tag, length, .. } in self.message.and_following() {
            let body = message.received();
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
                let worker = &self.context.worker;
                let is_too_long = tag == b'P'
                    && length > worker.query_bytes_max()
                    && !self.client.pacing.is_on_reader();
                if is_too_long
                    || self.needs_primary(&self.settings.effects.examine(
                        worker,
                        self.statements,
                        text,
                        traits,
                    ))
                {
                    return (true, traits);
                }
                all |= traits;
            }
        }
        (false, all)
    }

    /// Holds back the first message of a request if the session must move first.
    fn start_request(&mut self, needs_primary: bool, traits: Flags) -> Option<Plan> {
        let (state, is_idle) = (&*self.moves, self.server.status == b'I');
        if state.obstacle.is_some() || self.server.expected.is_copying() {
            return None;
        }
        // A connection pool's check or reset is not the retry.
        let is_retry =
            state.retries_on_primary && is_idle && traits.has(MAY_CALL.with(Flags::WRITES));
        if !needs_primary && !is_retry {
            return None;
        }
        if self.stays_on_primary() {
            self.moves.retries_on_primary = false;
            return None;
        }
        if self.is_busy() {
            return Some(Plan::Wait);
        }
        self.moves.retries_on_primary &= !is_retry;
        Some(Plan::Stop(StopReason::Move(MoveAction::MoveToPrimary)))
    }

    /// The statement that raises the error for a lock request that cannot move.
    fn lock_refusal(&mut self) -> String {
        const ROUTE: &str =
            "use the write endpoint, or set synapsedb.route = write when connecting";
        let (locks, node) = (&mut *self.moves, self.server.node());
        let message = "cannot take an advisory lock because the session cannot move to the primary";
        let (sqlstate, cause, hint) = match &locks.obstacle {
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
