//! Records whether an open transaction can be started again on another node, and with which statements.

use synapsedb_pg::sql::traits::{Flags, Traits};
use synapsedb_pg::sql::{commits, effects};

use super::MoveState;
use crate::config::Endpoint;
use crate::servers::connection::{Connection, QueryError};
use crate::session::context::SessionContext;
use crate::session::split::SplitRouting;
use crate::session::split::classify::Hint;
use crate::session::upstream::Planner;

/// The total size of the statements that are kept to start a transaction again.
const SETUP_BYTES_MAX: usize = 16 * 1024;
pub(crate) const READ_ONLY: &str = "set transaction read only";
/// A query with one of these traits may have had an effect that another server lacks.
pub(crate) const EFFECTS: Flags = Flags::WRITES
    .with(Flags::CALLS)
    .with(Flags::UTILITY)
    .with(Flags::MAY_SET)
    .with(Flags::SETS_LOCALLY)
    .with(Flags::MAY_HOLD)
    .with(Flags::CHANNELS);

/// Why a session cannot move.
pub(crate) enum Obstacle {
    /// The session's transaction cannot be started again.
    Transaction,
    /// The session's server connection has this state.
    State(&'static str),
    /// `synapsedb.route` names another node.
    Route,
}

/// The history of the open transaction block.
#[derive(Default)]
pub(crate) struct History {
    /// The statements that restart the transaction; empty if its start is unknown.
    setup: Vec<u8>,
    has_read: bool,
    has_effects: bool,
}

impl History {
    /// Records the execution of a query string.
    pub(crate) fn note(&mut self, text: &[u8], traits: Flags) {
        if traits.has(Flags::END) {
            *self = Self::default();
        } else if self.has_effects || self.setup.is_empty() && !traits.has(Flags::BEGIN) {
            // There is nothing to learn.
        } else if !traits.has(Flags::UTILITY) {
            // Drivers test a connection with an empty query, which reads nothing.
            if self.has_read || commits::texts(text).next().is_some() {
                self.note_query(traits);
            }
        } else {
            for statement in commits::texts(text) {
                if effects::is_transaction_setup(statement) {
                    self.has_effects |= self.setup.len() + statement.len() > SETUP_BYTES_MAX;
                    if !self.has_effects {
                        self.setup.extend(statement.iter().chain(b";"));
                    }
                } else {
                    self.note_query(Traits::of(statement).flags);
                }
            }
        }
    }

    /// Records the execution of a statement whose text is unknown.
    pub(crate) fn note_unknown(&mut self) {
        self.has_effects = true;
    }

    /// The statements that have set up the transaction.
    pub(crate) fn statements(&self) -> &[u8] {
        &self.setup
    }

    fn note_query(&mut self, traits: Flags) {
        self.has_read = true;
        self.has_effects |= traits.has(EFFECTS);
    }

    fn setup(&self) -> Option<&str> {
        std::str::from_utf8(&self.setup).ok().filter(|setup| !setup.is_empty() && !self.has_effects)
    }

    /// Whether the transaction has only run statements that can be repeated.
    pub(crate) fn is_only_setup(&self) -> bool {
        !self.has_read && self.setup().is_some()
    }
}

impl Planner<'_, '_> {
    /// Records the execution of a query string, unless `lock_requests` or `shards::placement` does.
    pub(crate) fn note_history(&mut self, text: &[u8], traits: Flags) {
        if self.context.route().to == Endpoint::Write && !self.shards.is_distributed() {
            self.moves.history.note(text, traits);
        }
    }
}

impl MoveState {
    pub(crate) async fn find_obstacle(
        &self,
        context: &SessionContext,
        split: &SplitRouting,
        server: &mut Connection,
    ) -> Result<Option<Obstacle>, QueryError> {
        let is_read_endpoint = context.policy() == Endpoint::Read;
        if is_read_endpoint && matches!(split.hint(), Some(Hint::Node(_))) {
            return Ok(Some(Obstacle::Route));
        }
        let subscriber = context.entry.subscriber.get().filter(|_| is_read_endpoint);
        if subscriber.is_some_and(|subscriber| subscriber.listener().is_some()) {
            return Ok(Some(Obstacle::State("LISTEN")));
        }
        if let Some(pin) = context.entry.pin.get() {
            return Ok(Some(Obstacle::State(pin)));
        }
        if server.status != b'I' {
            let history = &self.history;
            if server.status != b'T' || history.setup().is_none() {
                return Ok(Some(Obstacle::Transaction));
            }
            let rows = server.ask(include_str!("movable.sql")).await?;
            let is_true = |column: usize| {
                rows.first().and_then(|row| row.get(column)?.as_deref()) == Some("t")
            };
            if !is_true(0) || history.has_read && !is_true(1) {
                return Ok(Some(Obstacle::Transaction));
            }
        }
        Ok(None)
    }

    /// Rolls back the open transaction, if any, and returns the statements that start it again.
    pub(crate) async fn suspend(
        &self,
        server: &mut Connection,
    ) -> Result<Option<String>, QueryError> {
        let Some(setup) = self.history.setup().filter(|_| server.status != b'I') else {
            return Ok(None);
        };
        let access = if server.guarded { READ_ONLY } else { "" };
        let setup = format!("{setup}{access}");
        server.ask("rollback").await?;
        Ok(Some(setup))
    }
}
