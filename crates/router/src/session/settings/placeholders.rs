//! Makes the same custom parameters exist on every server connection of a session, and no others.
//!
//! A missing [placeholder](crate::servers::placeholders) is created at checkout. Another client's cannot be removed, so
//! the session needs a different connection, unless it sets that parameter before it runs anything that can read it.

use std::rc::Rc;

use synapsedb_pg::sql::effects::{Effects, Item};
use synapsedb_pg::sql::set_targets::{self, Target};
use synapsedb_pg::sql::traits::Flags;

use super::custom::NAMES_MAX;
use super::request_start::{RequestStart, Setter, names_set_by};
use crate::servers::connection::Connection;
use crate::servers::isolation::{Leftover, Tolerance};
use crate::servers::placeholders::Names;
use crate::session::context::SessionContext;
use crate::session::effects::Examination;
use crate::session::moves::MoveAction;
use crate::session::statements::{self, SessionStatements};
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Plan, Planner};

/// The custom parameters that exist in a session.
#[derive(Default)]
pub(crate) struct Placeholders {
    pub(crate) names: Rc<Names>,
    /// Further parameters that statements may have created. The server is queried before the connection is released.
    pending: Names,
    /// Names that have turned out to belong to extensions.
    listed: Names,
    /// The tolerance of the request that waits for a connection, if it has been examined.
    tolerance: Option<Tolerance>,
    /// The current connection has another client's placeholders, which no request could read so far.
    has_foreign: bool,
    /// The statements of the current request that set such a parameter, and have not completed.
    unconfirmed: Vec<Setter>,
    /// A Query has followed extended messages. After an error it gets no response, so nothing before the Sync may wait.
    awaits_sync: bool,
    /// The latest statement runs in the unnamed portal, which outlasts it.
    leaves_portal: bool,
    /// The transaction has such a portal.
    pub(crate) has_portal: bool,
    /// The current request has failed.
    has_failed: bool,
    /// A transaction had to change its connection, so later ones start on the right one.
    has_moved: bool,
}

impl Placeholders {
    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Whether further parameters may exist whose names were not recorded.
    pub(crate) fn is_full(&self) -> bool {
        self.names.len() >= NAMES_MAX
    }

    /// Determines the tolerance of the request that starts a transaction.
    pub(crate) fn examine(
        &mut self,
        context: &SessionContext,
        statements: &SessionStatements,
        input: &[u8],
        may_move: bool,
    ) {
        // A session that listens is pinned in a transaction block.
        let must_stay = !may_move || self.has_moved || context.entry.subscriber.get().is_some();
        let is_needed = context.account.has_placeholders.get();
        self.tolerance = is_needed
            .then(|| self.tolerance_of(&RequestStart::of(statements, input, false, must_stay)));
    }

    /// Like [`Self::examine`] for a request that follows BEGIN, in a transaction that cannot move.
    pub(crate) fn examine_after_begin(&mut self, statements: &SessionStatements, input: &[u8]) {
        if self.tolerance.is_some() {
            self.tolerance =
                Some(self.tolerance_of(&RequestStart::of(statements, input, true, true)));
        }
    }

    pub(super) fn tolerance(&self) -> Tolerance {
        self.tolerance.clone().unwrap_or_else(|| Tolerance::Only(Rc::clone(&self.names)))
    }

    /// The session has been assigned a connection.
    pub(crate) fn assign(&mut self, server: &Connection) {
        self.has_foreign = !server.placeholders.is_subset(&self.names);
        (self.tolerance, self.awaits_sync) = (None, false);
        self.forget_unconfirmed();
    }

    /// Records the execution of a statement.
    pub(crate) fn note_statement(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        (text, statement): (&[u8], &Examination),
    ) {
        if statement.traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY).with(Flags::DEFINES)) {
            for name in set_targets::with_clauses(text).filter_map(Target::custom_name) {
                self.note(context, server, &name);
            }
        }
        self.note_effects(context, server, &statement.effects);
    }

    /// Records the parameters that stored code may have set.
    pub(crate) fn note_effects(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        effects: &Effects,
    ) {
        for item in effects.items() {
            if let Item::Setting(name) | Item::LocalSetting(name) = item {
                self.note(context, server, name);
            }
        }
    }

    /// Records the names in a Bind. `parse` is the body of its Parse after the statement's name.
    pub(crate) fn note_bind(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        parse: &[u8],
        bind: &[u8],
    ) {
        for name in names_set_by(statements::text(parse), parse, bind) {
            self.note(context, server, &name);
        }
    }

    /// Records a parameter that the session may have created.
    pub(super) fn note(&mut self, context: &SessionContext, server: &mut Connection, name: &str) {
        let is_known = self.has(name) || self.listed.contains(name);
        if is_known || !server.starts_without(name) || context.is_replication() {
            return;
        }
        if self.names.len() + self.pending.len() >= NAMES_MAX {
            return server.usage.note(Leftover::Permanent);
        }
        context.account.has_placeholders.set(true);
        server.placeholders.insert(name.to_owned());
        self.pending.insert(name.to_owned());
    }

    /// Finds out which of the pending parameters exist.
    pub(super) async fn save(&mut self, server: &mut Connection) {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() {
            return;
        }
        let found = server.find_placeholders(&pending).await;
        let found = found.unwrap_or_else(|_| vec![Some(true); pending.len()]);
        for (name, is_placeholder) in pending.into_iter().zip(found) {
            if is_placeholder == Some(true) {
                server.placeholders.insert(name.clone());
                Rc::make_mut(&mut self.names).insert(name);
            } else {
                server.placeholders.remove(&name);
                self.listed.extend(is_placeholder.map(|_| name));
            }
        }
    }

    /// The names without those that only another client has created on the connection.
    pub(super) fn without_foreign(&self, server: &Connection, mut names: Names) -> Names {
        names.retain(|name| !server.placeholders.contains(name) || self.has(name));
        names
    }

    /// The parameters that may exist for a request that starts like this.
    fn tolerance_of(&self, start: &RequestStart) -> Tolerance {
        if start.is_harmless {
            return Tolerance::Any;
        }
        let mut names = Rc::clone(&self.names);
        for name in self.pending.iter().chain(start.setters.iter().map(|it| &it.name)) {
            if !names.contains(name) {
                Rc::make_mut(&mut names).insert(name.clone());
            }
        }
        Tolerance::Only(names)
    }

    fn has(&self, name: &str) -> bool {
        self.names.contains(name) || self.pending.contains(name)
    }

    /// A statement of the current request has completed.
    pub(crate) fn note_completion(&mut self) {
        self.has_portal = self.leaves_portal;
        self.unconfirmed.retain(|setter| setter.position > 0);
        self.unconfirmed.iter_mut().for_each(|setter| setter.position -= 1);
    }

    /// Records the start of a message that is about to be forwarded.
    fn note_portal(&mut self, message: &[u8]) {
        match message {
            [b'B', ..] => self.leaves_portal = true,
            [b'Q', ..] => self.leaves_portal = false,
            [b'C', _, _, _, _, b'P', 0, ..] => {
                (self.leaves_portal, self.has_portal) = (false, false)
            }
            _ => {}
        }
    }

    pub(crate) fn note_error(&mut self) {
        self.has_failed = true;
    }

    /// A request has ended. If it `is_last`, no other is in progress.
    pub(crate) fn responded(&mut self, is_last: bool) {
        if std::mem::take(&mut self.has_failed) {
            self.forget_unconfirmed();
        }
        self.unconfirmed.clear();
        self.awaits_sync &= !is_last;
    }

    /// Discards unconfirmed setters. The server cannot show that they have not run, because the parameters exist
    /// anyway.
    fn forget_unconfirmed(&mut self) {
        for setter in self.unconfirmed.drain(..) {
            self.pending.remove(&setter.name);
        }
    }
}

impl Planner<'_, '_> {
    /// Holds back the first message of a request that could read another client's placeholder.
    pub(crate) fn avoid_placeholders(&mut self) -> Option<Plan> {
        let tag = self.message.tag;
        let state = &mut self.settings.placeholders;
        if !state.has_foreign || matches!(tag, b'X' | b'd' | b'c' | b'f') {
            return None;
        }
        if tag == b'S' || state.awaits_sync || self.client.inbox.is_batch_open() {
            state.note_portal(self.message.input);
            state.awaits_sync = tag != b'S' && (state.awaits_sync || matches!(tag, b'Q' | b'F'));
            return None;
        }
        // Only the responses to earlier requests show whether a transaction is open, and what they have set.
        if self.is_busy() {
            return Some(Plan::Wait);
        }
        let (state, existing) = (&mut self.settings.placeholders, &self.server.placeholders);
        // The message may have been examined and held back before.
        state.forget_unconfirmed();
        state.has_foreign = !existing.iter().all(|name| state.has(name));
        let (input, is_in_block) = (self.message.input, self.server.status != b'I');
        let mut start = RequestStart::of(self.statements, input, is_in_block, false);
        if matches!(state.tolerance_of(&start), Tolerance::Only(names) if !existing.is_subset(&names))
        {
            (state.has_foreign, state.has_moved) = (false, true);
            return Some(Plan::Stop(StopReason::Move(MoveAction::ChangeConnection)));
        }
        start.setters.retain(|setter| existing.contains(&setter.name) && !state.has(&setter.name));
        state.unconfirmed = start.setters;
        state.note_portal(input);
        None
    }
}
