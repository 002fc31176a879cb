//! Tracks session state that exists only on the current server connection, so that its loss ends the session.

use synapsedb_core::outcome::CommitStatus;
use synapsedb_pg::sql::effects::{Effect, Effects};
use synapsedb_pg::sql::session_scope;
use synapsedb_pg::sql::traits::{Flags, contains};

use super::custom;

/// The state that statements have created since the connection was checked out or last inspected.
#[derive(Clone, Copy, Default)]
pub(crate) struct UnsavedState {
    has_settings: bool,
    has_objects: bool,
    survives_rollback: bool,
    /// The client has received a response after which it can rely on the state.
    is_acknowledged: bool,
}

impl UnsavedState {
    pub(crate) fn note_statement(&mut self, text: &[u8], effects: &Effects) {
        let traits = session_scope::explicit_traits(text);
        let holds = traits.has(Flags::MAY_HOLD) || effects.has(&[Effect::Holds]);
        self.has_objects |= holds;
        self.has_settings |= traits.has(Flags::MAY_SET) || custom::changes_settings(effects);
        self.survives_rollback |= holds
            && (effects.has(&[Effect::AdvisoryLock, Effect::HoldsUnlisted])
                || contains(text, b"prepare"));
    }

    /// Records a CommandComplete or ReadyForQuery.
    pub(crate) fn note_response(&mut self, may_have_committed: bool) {
        self.is_acknowledged |=
            self.survives_rollback || may_have_committed && (self.has_settings || self.has_objects);
    }

    /// Whether the client would miss state after the loss of a connection whose transaction had this outcome.
    pub(crate) fn is_lost(self, outcome: CommitStatus) -> bool {
        self.is_acknowledged
            || match outcome {
                CommitStatus::Committed(_) => self.has_settings || self.has_objects,
                CommitStatus::Unknown => self.has_settings,
                CommitStatus::Aborted => false,
            }
    }
}
