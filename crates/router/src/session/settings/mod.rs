//! The settings that follow a client between server connections, and the record of what may have changed them.

mod custom;
pub(super) mod parameters;
mod placeholders;
mod request_start;
pub(super) mod unsaved;

use std::collections::BTreeSet;
use std::rc::Rc;

use synapsedb_pg::sql::session_scope;
use synapsedb_pg::sql::traits::Flags;

use super::backend::proof::Proof;
use super::context::SessionContext;
use super::effects::SessionEffects;
use super::pooling::parse_context::ParseState;
use super::worker::Worker;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::isolation::Claim;
use crate::servers::session_state::{self, SessionState};
use crate::servers::settings::{COMMIT_SCOPE, Settings};
use custom::CustomSettings;
use parameters::ReportedParameters;
use placeholders::Placeholders;
use unsaved::UnsavedState;

/// A session's PostgreSQL settings.
pub(crate) struct ClientSettings {
    wanted: Rc<Settings>,
    pub(super) parse_state: ParseState,
    pub(super) reported: ReportedParameters,
    pub(super) custom: CustomSettings,
    pub(super) placeholders: Placeholders,
    pub(super) effects: SessionEffects,
    pub(super) unsaved: UnsavedState,
    pub(super) proof: Proof,
    traits: Flags,
    may_have_objects: bool,
    is_used: bool,
}

impl ClientSettings {
    pub(super) fn new(context: &SessionContext) -> Self {
        let SessionContext { worker, baseline, .. } = context;
        Self {
            wanted: Rc::clone(&baseline.settings),
            parse_state: ParseState::new(&worker.statements, baseline),
            reported: ReportedParameters::new(Rc::clone(&baseline.reported)),
            custom: CustomSettings::default(),
            placeholders: Placeholders::default(),
            effects: SessionEffects::new(context),
            unsaved: UnsavedState::default(),
            proof: Proof::default(),
            traits: Flags::default(),
            may_have_objects: false,
            is_used: false,
        }
    }

    /// The settings that the session's server connections must have.
    pub(super) fn wanted(&self) -> &Rc<Settings> {
        &self.wanted
    }

    pub(super) fn claim(&self, context: &SessionContext, guarded: bool) -> Claim {
        let (baseline, wanted) = (Rc::clone(&context.baseline), Rc::clone(&self.wanted));
        Claim {
            client: Rc::downgrade(&context.entry),
            baseline,
            wanted,
            guarded,
            routines_version: context.worker.schema.routines(),
            tolerance: self.placeholders.tolerance(),
        }
    }

    pub(super) fn set_wanted(&mut self, worker: &Worker, wanted: Settings) {
        self.wanted = worker.servers.settings.intern(wanted);
        self.parse_state.set_settings(&worker.statements, &self.wanted);
    }

    /// The possible effects of the statements run since the server connection was checked out or last inspected.
    pub(super) fn traits(&self) -> Flags {
        self.traits
    }

    pub(super) fn add_traits(&mut self, traits: Flags) {
        self.traits |= traits;
        self.may_have_objects |= traits.has(Flags::MAY_HOLD);
    }

    /// Adds the lexical traits of a statement. Those of a routine are a precaution, unless its effects confirm them.
    pub(super) fn add_lexical_traits(&mut self, text: &[u8], traits: Flags) {
        self.traits |= traits;
        self.may_have_objects |= traits.has(Flags::MAY_HOLD)
            && session_scope::explicit_traits(text).has(Flags::MAY_HOLD);
    }

    /// Whether the loss of the connection may lose session state other than settings.
    pub(super) fn may_have_objects(&self) -> bool {
        self.may_have_objects
    }

    pub(super) fn remove_traits(&mut self, traits: Flags) {
        self.traits.remove(traits);
    }

    /// Whether the client has used the server connection since it was checked out or last inspected.
    pub(super) fn is_used(&self) -> bool {
        self.is_used
    }

    pub(super) fn note_use(&mut self) {
        self.is_used = true;
    }

    /// The server connection has been inspected, released or closed.
    pub(super) fn clear_use(&mut self) {
        (self.traits, self.may_have_objects, self.is_used, self.unsaved) = Default::default();
    }

    pub(super) async fn read_state(
        &self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> Result<SessionState, QueryError> {
        let (names, interner) = (self.custom_names(server), &context.worker.servers.settings);
        let mut state =
            session_state::look(server, &context.account.user, &names, interner).await?;
        state.pin = self.proof.obstacle().or(state.pin).or(self.custom.pin(server.guarded));
        Ok(state)
    }

    /// Whether the session's transactions are read-only by default.
    pub(super) fn reads_only(&self) -> bool {
        self.reported
            .values()
            .get("default_transaction_read_only")
            .is_some_and(|value| value == "on")
    }

    /// Saves the custom settings if the transaction can have left no other state. Returns whether that is the case.
    pub(super) async fn saves_custom_settings(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> bool {
        if context.entry.keeps_checkout()
            || context.is_pinned() && self.traits().has(Flags::MAY_RELEASE)
            || self.traits().has(Flags::MAY_HOLD)
            || self.custom.pin(false).is_some()
        {
            return false;
        }
        if !self.traits().has(Flags::MAY_SET) {
            return true;
        }
        let is_saved = !self.custom.has_general
            && !self.traits().has(Flags::SETS_SCOPE.with(Flags::SETS_UNNAMED))
            && session_state::read_custom(
                server,
                &self.placeholders.without_foreign(server, self.custom.names.clone()),
                &context.worker.servers.settings,
            )
            .await;
        if is_saved {
            self.wanted = Rc::clone(&server.applied);
        }
        is_saved
    }

    /// Finds out which custom parameters the transaction has created, after its settings have been saved.
    pub(super) async fn save_placeholders(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) {
        self.wanted.keys().for_each(|name| self.placeholders.note(context, server, name));
        self.placeholders.save(server).await;
    }

    /// The custom settings that the session may have on its server connection.
    pub(super) fn custom_names(&self, server: &Connection) -> BTreeSet<String> {
        let of_two = |name: &&String| name.contains('.');
        let known = self.wanted().keys().chain(server.applied.keys()).filter(of_two);
        let may_set_scope = self.traits().has(Flags::SETS_SCOPE.with(Flags::SETS_UNNAMED));
        let scope = may_set_scope.then(|| COMMIT_SCOPE.to_owned());
        // Unknown code can call any routine.
        let reachable = self.custom.has_unknown.then(|| self.effects.total_on(server.node()));
        let names = self.custom.names.iter().chain(known).cloned();
        let names = names.chain(scope).chain(reachable.iter().flat_map(custom::settings));
        self.placeholders.without_foreign(server, names.collect())
    }

    /// Whether the server may read a text with these traits differently, because backslashes escape in plain strings.
    pub(super) fn reads_differently(&self, seen: Flags) -> bool {
        seen.has(Flags::BACKSLASH)
            && self
                .reported
                .values()
                .get("standard_conforming_strings")
                .is_some_and(|value| value == "off")
    }

    pub(super) fn may_have_changed(&self) -> bool {
        self.traits().has(Flags::MAY_SET.with(Flags::MAY_HOLD).with(Flags::MAY_RELEASE))
            || self.effects.is_pending()
    }
}
