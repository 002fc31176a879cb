//! Tracks the names of the custom settings (those with two-part names) that a session may have changed, because the
//! server cannot list them.

use std::collections::BTreeSet;

use synapsedb_pg::sql::effects::{Effect, Effects, Item};
use synapsedb_pg::sql::traits::{Flags, contains};
use synapsedb_pg::sql::{commits, effects, session_scope, statement};

use crate::session::effects::Examination;

/// The maximum number of names that are taken from the statements of one client.
const NAMES_MAX: usize = 1_000;

/// The custom settings that a session may have changed.
#[derive(Default)]
pub(crate) struct CustomSettings {
    pub(crate) names: BTreeSet<String>,
    /// Further names that the transaction may have set.
    pub(super) guessed: BTreeSet<String>,
    /// The connection may have settings whose names are not tracked.
    pub(super) has_unknown: bool,
    /// A statement has computed the name of such a setting, which pins the session.
    pub(super) has_computed: bool,
    /// The connection has other state that the server cannot list or reset, which pins the session permanently.
    pub(super) has_unlisted: bool,
    /// The latest statement has reset all settings.
    is_reset: bool,
    /// The transaction may have changed settings other than those in `names`.
    pub(super) has_general: bool,
    /// The transaction is known to change settings. Otherwise an inspection is only a precaution.
    has_setter: bool,
}

impl CustomSettings {
    /// The session has been assigned a connection.
    pub(crate) fn assign(&mut self) {
        *self = Self { names: std::mem::take(&mut self.names), ..Self::default() };
    }

    pub(crate) fn has_setter(&self) -> bool {
        self.has_setter
    }

    /// Whether settings of unknown names may have been changed since the last call.
    pub(crate) fn take_has_unknown(&mut self) -> bool {
        std::mem::take(&mut self.has_unknown)
    }

    /// Records the execution of a query string.
    pub(crate) fn note_execution(&mut self, text: &[u8]) {
        let resets =
            |last| matches!(effects::names(last).join(" ").as_str(), "reset all" | "discard all");
        self.is_reset = self.has_computed && commits::texts(text).last().is_some_and(resets);
    }

    pub(crate) fn note_error(&mut self) {
        self.is_reset = false;
    }

    /// No transaction is open, so a reset can no longer be rolled back.
    pub(crate) fn confirm_reset(&mut self) {
        self.has_computed &= !std::mem::take(&mut self.is_reset);
    }

    /// Records the custom settings that a statement names.
    pub(crate) fn note_names(&mut self, text: &[u8]) {
        if self.names.len() < NAMES_MAX {
            self.names.extend(statement::custom_names(text));
        }
    }

    /// Records the two-part names in the text or the parameters of a statement that sets a parameter without naming it.
    pub(crate) fn guess_names(&mut self, bytes: &[u8], statement: &Examination) {
        let Examination { traits, effects, .. } = statement;
        // ALTER ROLE and its like name parameters of other sessions.
        let is_unnamed = traits.has(Flags::MAY_SET)
            && traits.has(Flags::SETS_UNNAMED)
            && (traits.has(Flags::MAY_HOLD.with(Flags::CALLS)) || !traits.has(Flags::UTILITY));
        if is_unnamed || effects.has(&[Effect::Unknown]) && contains(bytes, b"set") {
            let words = bytes.split(|byte| !byte.is_ascii_alphanumeric() && !b"_.".contains(byte));
            let names = words.filter(|word| word.contains(&b'.') && word[0].is_ascii_alphabetic());
            let room = NAMES_MAX.saturating_sub(self.guessed.len());
            self.guessed
                .extend(names.take(room).map(|name| String::from_utf8_lossy(name).to_lowercase()));
        }
    }

    /// Records the settings that a statement changes directly.
    pub(crate) fn note_statement(&mut self, text: &[u8], traits: Flags) {
        self.has_general |= traits.has(Flags::MAY_SET) && !session_scope::sets_only_custom(text);
        self.has_unlisted |= traits.has(Flags::MAY_SET) && session_scope::sets_seed(text);
        self.has_setter |= traits.has(Flags::MAY_SET);
    }

    /// Records the settings that a statement changes indirectly.
    pub(crate) fn note_effects(&mut self, effects: &Effects) {
        self.has_computed |= effects.has(&[Effect::SetsComputed]);
        self.has_unlisted |=
            effects.has(&[Effect::HoldsUnlisted]) && !effects.has(&[Effect::ReleasesUnlisted]);
        self.has_unknown |= effects.has(&[Effect::SetsComputed, Effect::Unknown]);
        self.has_general |= self.has_unknown || effects.has(&[Effect::Sets]);
        self.has_setter |= effects.has(&[Effect::Sets, Effect::SetsComputed])
            || settings(effects).next().is_some();
        self.names.extend(settings(effects));
    }
}

/// The custom settings that these effects name.
pub(super) fn settings(effects: &Effects) -> impl Iterator<Item = String> {
    effects.items().iter().filter_map(|item| {
        if let Item::Setting(name) = item { Some(name.to_string()) } else { None }
    })
}
