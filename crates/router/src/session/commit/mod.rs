//! Controls how a session's transactions commit: the markers that precede a commit, the commit scope, two-phase commit,
//! and the outcome of a commit whose connection was lost.

pub(super) mod commit_points;
mod confirmation;
pub(super) mod endpoint_marker;
mod global;
pub(super) mod hidden_changes;
mod inspection;
pub(super) mod interception;
mod marker_sql;
pub(super) mod outcome;
pub(super) mod outcome_marker;
pub(super) mod resolution;
pub(super) mod scope;
mod single_commit;
pub(super) mod unknown_gid;
pub(super) mod violation;
pub(super) mod warnings;
pub(super) mod wrapper;
mod written_table;

use synapsedb_pg::sql::commits;
use synapsedb_pg::sql::effects::{Effect, Effects};
use synapsedb_pg::sql::traits::{Flags, contains, mentions_commit_scope};

use super::context::SessionContext;
use crate::config::PoolMode;
use crate::servers::connection::Connection;
use confirmation::Confirmation;
use endpoint_marker::MarkerState;
use outcome::RequestTracker;
use scope::ScopeState;
use warnings::CommitWarnings;
use wrapper::Wrapper;

/// A session's commit state.
#[derive(Default)]
pub(crate) struct CommitState {
    pub(super) requests: RequestTracker,
    pub(super) marking: MarkerState,
    pub(super) wrapper: Wrapper,
    pub(super) warnings: CommitWarnings,
    pub(super) confirmation: Confirmation,
    pub(super) scope: ScopeState,
    /// The scope guard has rejected a commit, so all further commits are intercepted.
    has_hidden_scope: bool,
    /// A statement of the session may have set the scope without naming it.
    may_hide_scope: bool,
    /// An argument or a routine in one of the session's statements contains part of the scope parameter's name.
    has_spelled_scope: bool,
    /// A statement on the current connection may have changed the durability class or a role, so the router does not
    /// forbid the replay of the transaction.
    needs_replay: bool,
    /// The next CommandComplete belongs to an inserted statement, so the client must not see it.
    hides_next_tag: bool,
}

impl CommitState {
    /// Records a statement that the client sends or executes.
    pub(super) fn note_statement(&mut self, text: &[u8], seen: Flags) {
        self.scope.note_text(text, seen);
        // Changes of roles reach the other nodes by polling, even if their transaction is discarded.
        self.needs_replay |=
            seen.has(Flags::UTILITY) && seen.has(Flags::WRITES) && commits::has_definition(text);
        self.may_hide_scope |= inspection::hides_setter(text, seen);
    }

    /// Records the settings of a statement whose traits include those of the functions that it calls.
    pub(super) fn note_settings(&mut self, text: &[u8], seen: Flags) {
        if seen.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY)) {
            self.confirmation.note_effects(&Effects::of_commit_settings(text));
            self.needs_replay |= contains(text, b"synchronous_commit");
        }
        if seen.has(Flags::CALLS) {
            self.needs_replay |= contains(text, b"set_durability");
        }
    }

    pub(super) fn note_effects(&mut self, effects: &Effects) {
        self.confirmation.note_effects(effects);
        self.may_hide_scope |= effects.has(&[Effect::MaySetScope, Effect::Unknown]);
    }

    /// Records the string constants of a new query string.
    pub(super) fn note_constants(&mut self, text: &[u8], seen: Flags) {
        self.has_spelled_scope |= seen.has(Flags::CALLS.with(Flags::SETS_UNNAMED))
            && (contains(text, b"'synapsedb.'") || contains(text, b"'synapsedb.commit"))
            || seen.has(Flags::DEFINES) && mentions_commit_scope(text);
    }

    /// Records an error. If a marker fails, the client's COMMIT returns that error and no ROLLBACK tag.
    pub(super) fn note_error(&mut self, is_hidden: bool) {
        self.hides_next_tag = is_hidden && !self.wrapper.is_ending();
    }

    /// Processes a CommandComplete. Returns whether it must be hidden from the client.
    pub(super) fn hides_tag(&mut self) -> bool {
        std::mem::take(&mut self.hides_next_tag)
    }

    /// Makes every further commit of the session check its scope.
    pub(super) fn suspect_scope(&mut self) {
        self.has_hidden_scope = true;
    }

    pub(super) fn connection_released(&mut self) {
        (self.confirmation, self.needs_replay) = Default::default();
    }

    /// The server has reported the settings, so the effects of earlier statements on them no longer matter.
    pub(super) fn settings_inspected(&mut self) {
        self.confirmation = Confirmation::default();
    }

    pub(super) fn connection_closed(&mut self) {
        self.confirmation.responded(b'I');
        (self.marking, self.wrapper, self.warnings, self.scope) = Default::default();
        (self.requests, self.needs_replay) = Default::default();
    }

    /// Whether a request has left a transaction open that the session is not allowed to have. Later client input waits
    /// for the response, so that none of it runs in that transaction.
    pub(super) fn leaves_open(&self, context: &SessionContext, server: &Connection) -> bool {
        server.status != b'I'
            && !self.wrapper.is_active()
            && context.account.pooling.get().mode == PoolMode::Statement
    }
}
