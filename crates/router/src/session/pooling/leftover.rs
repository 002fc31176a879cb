//! Determines which state a statement may leave on its connection. A statement counts as stateless only if that is
//! known.

use synapsedb_pg::sql::effects::{Effect, Effects};
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{session_scope, signals};

use crate::servers::connection::Connection;
use crate::servers::isolation::Leftover;
use crate::session::effects::{Examination, SessionEffects};

/// The traits that do not indicate session state. The commands behind [`Flags::UTILITY`] are checked separately.
const STATELESS: Flags = Flags::WRITES
    .with(Flags::CALLS)
    .with(Flags::BEGIN)
    .with(Flags::END)
    .with(Flags::COMMITS)
    .with(Flags::SEVERAL)
    .with(Flags::UTILITY)
    .with(Flags::BACKSLASH)
    .with(Flags::CHANNELS)
    .with(Flags::OWN);
/// The effects whose state can survive a reset.
const PERMANENT: &[Effect] = &[
    Effect::Unknown,
    Effect::HoldsUnlisted,
    Effect::RunsForeignCode,
    Effect::CachesTypes,
    Effect::SetsComputed,
    Effect::ComputesName,
];

/// Records the execution of a statement.
pub(crate) fn note_statement(server: &mut Connection, text: &[u8], statement: &Examination) {
    let mut other_traits = statement.traits;
    other_traits.remove(STATELESS);
    let is_stateless = other_traits.is_empty()
        && (!statement.traits.has(Flags::UTILITY)
            || session_scope::has_only_stateless_commands(text));
    if creates_temporary(statement) {
        server.usage.note_temporary_object();
    }
    if affects_plans(statement.traits, statement) {
        server.usage.note_changed_settings();
    } else if !is_stateless {
        server.usage.note(Leftover::Resettable);
    }
    if signals::mentions_process_id(text) || statement.effects.has(&[Effect::ReadsProcessId]) {
        // A later `pg_terminate_backend` or `pg_cancel_backend` with that ID must not affect another client.
        server.usage.note(Leftover::Permanent);
    }
    note_effects(server, &statement.effects);
}

pub(crate) fn note_effects(server: &mut Connection, effects: &Effects) {
    server.usage.note(if effects.has(PERMANENT) {
        Leftover::Permanent
    } else if effects.is_stateless() {
        Leftover::None
    } else {
        Leftover::Resettable
    });
}

/// Records statements that may have reached any stored code.
pub(crate) fn note_unverified(server: &mut Connection, session: &SessionEffects) {
    let is_permanent = session.may_exist(PERMANENT);
    server.usage.note(if is_permanent { Leftover::Permanent } else { Leftover::Resettable });
}

/// Whether a statement may change the settings or the temporary objects on which cached plans depend.
pub(crate) fn affects_plans(traits: Flags, statement: &Examination) -> bool {
    traits.with(statement.indirect_traits()).has(Flags::MAY_SET.with(Flags::SETS_LOCALLY))
        || statement.effects.has(&[Effect::SetsLocally])
        || creates_temporary(statement)
}

fn creates_temporary(Examination { traits, effects, .. }: &Examination) -> bool {
    traits.has(Flags::CREATES) && traits.has(Flags::MAY_HOLD)
        || effects.has(&[Effect::CreatesTemporary])
}
