//! Tracks the names of the custom settings (those with two-part names) that a session may have changed, because the
//! server cannot list them.

use std::collections::BTreeSet;

use synapsedb_pg::sql::effects::{Effect, Effects, Item};
use synapsedb_pg::sql::parse_settings::{self, Change};
use synapsedb_pg::sql::set_targets::{self, Target};
use synapsedb_pg::sql::traits::{Flags, contains};
use synapsedb_pg::sql::{commits, effects, session_scope};

use crate::session::context::SessionContext;
use crate::session::shards::bind::Parameters;

/// The maximum number of names that are taken from the statements of one client.
pub(super) const NAMES_MAX: usize = 1_000;

/// The custom settings that a session may have changed.
#[derive(Default)]
pub(crate) struct CustomSettings {
    pub(crate) names: BTreeSet<String>,
    /// The connection may have settings whose names are not tracked.
    pub(super) has_unknown: bool,
    /// A statement has computed the name of such a setting, which pins the session.
    has_computed: bool,
    /// The connection has other state that the server cannot list or reset, which pins the session permanently.
    has_unlisted: bool,
    /// The session has run unknown code, which pins it permanently too.
    has_run_unknown: bool,
    /// The latest statement has reset all settings.
    is_reset: bool,
    /// The transaction may have changed settings other than those in `names`.
    pub(super) has_general: bool,
    /// The transaction is known to change settings. Otherwise an inspection is only a precaution.
    has_setter: bool,
}

impl CustomSettings {
    /// Records that the session has been assigned a connection.
    pub(crate) fn assign(&mut self) {
        *self = Self { names: std::mem::take(&mut self.names), ..Self::default() };
    }

    /// Why the session must keep its connection, apart from the state that the server can list.
    pub(crate) fn pin(&self, is_guarded: bool) -> Option<&'static str> {
        if self.has_computed {
            Some("a parameter with a computed name")
        } else if self.has_unlisted {
            Some("state that the server cannot list")
        } else {
            // On a reader of the split endpoint, a pinned session could never write again.
            (self.has_run_unknown && !is_guarded).then_some("unknown code")
        }
    }

    pub(crate) fn note_unlisted(&mut self) {
        self.has_unlisted = true;
    }

    pub(crate) fn has_computed(&self) -> bool {
        self.has_computed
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

    /// Records the parameters whose names are in a Bind. `parse` is the body of its Parse after the statement's name.
    /// Returns whether one of them may affect how literals are read.
    pub(crate) fn note_bound_names(
        &mut self,
        text: &[u8],
        traits: Flags,
        parse: &[u8],
        bind: &[u8],
    ) -> bool {
        let (values, mut affects_literals) = (Parameters::of(parse, bind).0, false);
        for target in set_targets::of(text) {
            if let Target::Bound(position) = target {
                let name = values.get(position).and_then(|it| str::from_utf8(it.value?).ok());
                affects_literals |= name.is_none_or(|it| {
                    !it.contains('.') && parse_settings::change(it.as_bytes()) == Change::Literals
                });
                self.note_target(
                    name.map_or(Target::Unreadable, |it| Target::Name(it.to_ascii_lowercase())),
                    traits,
                );
            }
        }
        affects_literals
    }

    fn note_target(&mut self, target: Target, traits: Flags) {
        match target {
            // Neither a rollback nor a reset restores the seed.
            Target::Name(name) if name == "seed" => self.has_unlisted = true,
            _ if !traits.has(Flags::MAY_SET) => {}
            Target::Name(name) if !name.contains('.') || self.names.contains(&name) => {}
            Target::Name(name) if self.names.len() < NAMES_MAX => _ = self.names.insert(name),
            Target::Name(_) | Target::Unreadable => self.has_computed = true,
            Target::Bound(_) | Target::Expression => {}
        }
    }

    /// Records the settings that a statement changes directly.
    pub(crate) fn note_statement(&mut self, text: &[u8], traits: Flags) {
        self.has_general |= traits.has(Flags::MAY_SET) && !session_scope::sets_only_custom(text);
        if traits.has(Flags::MAY_SET) || traits.has(Flags::SETS_LOCALLY) && contains(text, b"seed")
        {
            set_targets::of(text).into_iter().for_each(|target| self.note_target(target, traits));
        }
        self.has_setter |= traits.has(Flags::MAY_SET);
    }

    /// Records code whose effects are certain to be these, and pins the session if they are unknown. A pinned session
    /// cannot move to the owners of shards, so with distributed tables, dynamic SQL pins it only if no part is known.
    pub(crate) fn note_code(&mut self, context: &SessionContext, effects: &Effects) {
        self.has_run_unknown |= effects.has(&[Effect::Unknown])
            && (effects.has(&[Effect::ComputesCommand, Effect::RunsForeignCode])
                || !context.cluster().is_distributed(&context.account.database));
    }

    /// Records a statement whose text the router cannot interpret.
    pub(crate) fn note_unreadable(&mut self) {
        self.has_run_unknown = true;
        self.note_effects(&Effects::unknown());
    }

    /// Records the settings that a statement changes indirectly.
    pub(crate) fn note_effects(&mut self, effects: &Effects) {
        self.has_computed |= effects.has(&[Effect::SetsComputed]);
        self.has_unlisted |= effects.has(&[Effect::HoldsUnlisted]);
        self.has_unknown |= effects.has(&[Effect::SetsComputed, Effect::Unknown]);
        self.has_general |= self.has_unknown || effects.has(&[Effect::Sets]);
        self.has_setter |= changes_settings(effects);
        self.names.extend(settings(effects));
    }
}

/// Whether these effects are known to change settings for the session.
pub(super) fn changes_settings(effects: &Effects) -> bool {
    effects.has(&[Effect::Sets, Effect::SetsComputed]) || settings(effects).next().is_some()
}

/// The custom settings that these effects name.
pub(super) fn settings(effects: &Effects) -> impl Iterator<Item = String> {
    effects.items().iter().filter_map(|item| {
        if let Item::Setting(name) = item { Some(name.to_string()) } else { None }
    })
}
