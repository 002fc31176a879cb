//! The seams through which the kind of a session's connection, and sharding, take part in planning.

use std::rc::Rc;

use synapsedb_pg::sql::prepared_names::Reference;
use synapsedb_pg::sql::traits::Flags;

use super::message::BindNames;
use super::plan::{Plan, Planner};
use crate::session::backend::OwnBackendMode;
use crate::session::context::SessionContext;
use crate::session::pooling::PooledMode;
use crate::session::shards::Sharding;
use crate::session::statements::shared::Statement;
use crate::wire::messages::Failure;

/// An optional part of planning. A method that returns a plan ends the planning of the message.
pub(crate) trait Module {
    /// Called before the message is examined.
    fn admit(&self, _: &mut Planner<'_, '_>) -> Option<Plan> {
        None
    }

    /// Chooses the node, once the effects of the statement are known.
    fn place(&self, _: &mut Planner<'_, '_>) -> Option<Plan> {
        None
    }

    /// Provides what the message needs on its node.
    fn provide(&self, _: &mut Planner<'_, '_>) -> Option<Plan> {
        None
    }

    /// The query string to execute instead of this one.
    fn rewrite(&self, _: &mut Planner<'_, '_>, _text: &[u8], _: Flags) -> Option<Vec<u8>> {
        None
    }

    /// Records a query string that the server is about to parse.
    fn note_text(&self, _: &mut Planner<'_, '_>, _text: &[u8], _: Flags) {}

    /// The message has left the input.
    fn message_done(&self, _: &mut Planner<'_, '_>) {}
}

/// What differs between a session that has its own backend and a pooled one.
pub(crate) trait Mode: Module {
    /// Checks any Parse. `rest` is its body after the name.
    ///
    /// # Errors
    /// The session must end.
    fn check_parse(&self, _: &mut Planner<'_, '_>, _rest: &[u8]) -> Result<(), Failure> {
        Ok(())
    }

    fn parse_named(&self, planner: &mut Planner<'_, '_>, name: &[u8], rest: &[u8]) -> Plan;

    fn bind_named(
        &self,
        _: &mut Planner<'_, '_>,
        _: BindNames<'_>,
        _: Rc<Statement>,
        _: Flags,
    ) -> Plan {
        Plan::Forward
    }

    /// Called before a rewritten text is bound in place of a named statement.
    fn check_rewritten(&self, _: &mut Planner<'_, '_>, _name: &[u8], _: Rc<Statement>) {}

    fn describe_named(&self, _: &mut Planner<'_, '_>, _name: &[u8], _: Rc<Statement>) -> Plan {
        Plan::Forward
    }

    fn describe_unnamed(&self, _: &mut Planner<'_, '_>) -> Option<Plan> {
        None
    }

    fn close_named(&self, planner: &mut Planner<'_, '_>, name: &[u8], _: &Rc<Statement>) -> Plan {
        planner.note_close(name);
        Plan::Forward
    }

    /// Handles the references of a query string to named statements. Returns the string to execute instead, if any.
    fn resolve_names(
        &self,
        planner: &mut Planner<'_, '_>,
        text: &[u8],
        references: &[Reference],
    ) -> Option<Vec<u8>>;

    /// Whether DISCARD PLANS must precede a statement.
    fn discards_plans(&self, _: &Planner<'_, '_>, _text: &[u8], _: Flags) -> bool {
        false
    }

    /// Records that the current statement is about to run.
    fn note_execution(&self, planner: &mut Planner<'_, '_>, text: &[u8]);

    /// Records the use of a statement with these traits.
    fn note_use(&self, _: &mut Planner<'_, '_>, _: Flags) {}

    /// Records a statement that the router cannot interpret for this reason.
    fn note_unreadable(&self, planner: &mut Planner<'_, '_>, why: &'static str);

    /// Appends messages to a request. If it `is_wrapped`, the commit of its hidden block has been appended.
    fn follow_request(&self, _: &mut Planner<'_, '_>, _is_wrapped: bool) {}
}

pub(crate) fn mode_of(context: &SessionContext) -> &'static dyn Mode {
    if context.has_own_backend() { &OwnBackendMode } else { &PooledMode }
}

impl Planner<'_, '_> {
    pub(super) fn modules(&self) -> [&'static dyn Module; 2] {
        [self.mode, &Sharding]
    }

    /// The plan of the first module that has one.
    pub(super) fn consult(
        &mut self,
        stage: impl Fn(&dyn Module, &mut Self) -> Option<Plan>,
    ) -> Option<Plan> {
        self.modules().into_iter().find_map(|module| stage(module, self))
    }

    /// A query string as the modules rewrite it. The last module sees the client's text.
    pub(super) fn rewritten_by_modules(&mut self, text: &[u8], traits: Flags) -> Option<Vec<u8>> {
        self.modules().into_iter().rev().fold(None, |rewritten: Option<Vec<u8>>, module| {
            module.rewrite(self, rewritten.as_deref().unwrap_or(text), traits).or(rewritten)
        })
    }
}
