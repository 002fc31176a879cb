//! The seams through which the kind of a session's connection, and sharding, take part in requests and responses.

use std::rc::Rc;

use bytes::Bytes;
use synapsedb_pg::sql::prepared_names::Reference;
use synapsedb_pg::sql::traits::Flags;

use super::downstream::ResponseForwarder;
use super::upstream::{BindNames, Plan, Planner};
use crate::servers::connection::Connection;
use crate::session::backend::OwnBackendMode;
use crate::session::context::SessionContext;
use crate::session::pooling::PooledMode;
use crate::session::shards::Sharding;
use crate::session::statements::shared::Statement;
use crate::wire::messages::Failure;

/// An optional part of a session. A method that returns a plan ends the planning of the message.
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

    /// Whether the module needs the server's next message whole. If it `is_own`, it responds to a hidden statement.
    fn awaits_message(&self, _: &ResponseForwarder<'_>, _: &Connection, _is_own: bool) -> bool {
        false
    }

    /// Whether a message of the server responds to a request of the module.
    fn takes_message(
        &self,
        _: &mut ResponseForwarder<'_>,
        _: &mut Connection,
        _tag: u8,
        _body: &[u8],
    ) -> bool {
        false
    }

    /// Whether the row of a hidden statement is for the module.
    fn takes_row(&self, _: &mut ResponseForwarder<'_>, _body: &[u8]) -> bool {
        false
    }

    /// Whether a notice is for the module.
    fn takes_notice(&self, _: &mut ResponseForwarder<'_>, _body: &[u8]) -> bool {
        false
    }

    /// Records the command tag of a client's statement.
    fn note_tag(&self, _: &mut ResponseForwarder<'_>, _: &mut Connection, _tag: &[u8]) {}

    /// Records the command tag of a hidden statement.
    fn note_hidden_tag(&self, _: &mut Connection, _tag: &[u8]) {}

    /// Records an error. Returns the one to send if the client would otherwise receive it unchanged.
    fn note_error(
        &self,
        _: &mut ResponseForwarder<'_>,
        _: &mut Connection,
        _body: &[u8],
    ) -> Option<Bytes> {
        None
    }

    /// The client's error for one that the module has provoked.
    fn translate_error(&self, _body: &[u8]) -> Option<Bytes> {
        None
    }

    /// Whether the current ReadyForQuery inside a transaction block waits for the module.
    fn delays_ready_in_block(&self, _: &mut ResponseForwarder<'_>, _: &Connection) -> bool {
        false
    }

    /// Whether the last ReadyForQuery of a transaction waits for the module.
    fn follows_transaction(&self, _: &ResponseForwarder<'_>) -> bool {
        false
    }

    /// Records a ReadyForQuery. If the session `is_idle`, no request or transaction is in progress.
    fn note_ready(&self, _: &mut ResponseForwarder<'_>, _: &Connection, _is_idle: bool) {}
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

pub(crate) fn modules_of(mode: &'static dyn Mode) -> [&'static dyn Module; 2] {
    [mode, &Sharding]
}

impl Planner<'_, '_> {
    pub(super) fn modules(&self) -> [&'static dyn Module; 2] {
        modules_of(self.mode)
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
