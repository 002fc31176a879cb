//! Gives the named statements of a pooled session the server's names, and prepares those that its connection lacks.

use std::rc::Rc;

use bytes::BufMut as _;
use synapsedb_pg::sql::prepared_names::Command;
use synapsedb_pg::sql::traits::Flags;

use super::{Forwarder, NOBODY, Step};
use crate::session::routing::router_settings;
use crate::session::statements;
use crate::session::statements::shared::{NAME_PREFIX, Statement};
use crate::wire::messages::{Failure, HEADER_BYTES, put_message, violation};

impl Forwarder<'_, '_> {
    /// `rest` is the body of the Parse after the name.
    pub(super) fn parse_pooled(&mut self, name: &[u8], rest: &[u8], length: usize) -> Step {
        let text = statements::text(rest);
        let statement = self.settings.parse_state.statement(
            &self.context.worker.statements,
            Some(self.server),
            rest,
            || router_settings::facts(text),
        );
        self.note_text(text, statement.traits);
        let whole = HEADER_BYTES + length;
        self.splice.drop(self.at, self.at + whole);
        self.at += whole;
        self.give_name(name, rest, statement);
        Step::Next
    }

    /// The values start at the offset `values` in the body of the Bind.
    pub(super) fn bind_pooled(
        &mut self,
        (portal, name): (&[u8], &[u8]),
        (statement, seen): (Rc<Statement>, Flags),
        length: usize,
        values: usize,
    ) -> Step {
        let statement = self.resolve(name, statement);
        self.ensure_named(&statement);
        self.settings.parse_state.note_change(
            &self.context.worker.statements,
            statements::text(&statement.body),
            seen,
        );
        let begin = self.at + HEADER_BYTES;
        let new_length = length - name.len() + statement.name.len();
        self.splice.drop(self.at, begin + values);
        let out = self.splice.output();
        out.put_u8(b'B');
        out.put_u32((new_length + 4) as u32);
        out.put_slice(portal);
        out.put_u8(0);
        out.put_slice(&statement.name);
        out.put_u8(0);
        self.at = begin + values;
        self.client.inbox.set_passing(length - values);
        self.statements.named.note_used(statement);
        Step::Next
    }

    pub(super) fn describe_pooled(
        &mut self,
        name: &[u8],
        statement: Rc<Statement>,
        length: usize,
    ) -> Step {
        if let Some(step) = self.describe_execute(&statement.body, statement.traits, length) {
            return step;
        }
        let statement = self.resolve(name, statement);
        self.ensure_named(&statement);
        self.replace(b'D', length, &statement.name);
        self.statements.named.note_used(statement);
        Step::Next
    }

    /// The server keeps the statement for other clients. If there are none, the next Parse gets a new plan.
    pub(super) fn close_pooled(
        &mut self,
        name: &[u8],
        statement: &Rc<Statement>,
        length: usize,
    ) -> Step {
        let held_by_name_and_here = Rc::strong_count(statement) == 2;
        statement.stale.set(statement.stale.get() || held_by_name_and_here);
        self.note_close(name);
        self.replace(b'C', length, NOBODY);
        Step::Next
    }

    /// Resolves a statement name in the current parse context.
    pub(crate) fn resolve(&mut self, name: &[u8], statement: Rc<Statement>) -> Rc<Statement> {
        let shared = &self.context.worker.statements;
        self.settings.parse_state.resolve(
            shared,
            &mut self.statements.named,
            name,
            statement,
            self.server,
            &self.context.account,
        )
    }

    /// Handles the Describe of a statement whose EXECUTE names a statement that the server knows by another name.
    pub(super) fn describe_execute(
        &mut self,
        parse: &[u8],
        traits: Flags,
        length: usize,
    ) -> Option<Step> {
        if self.context.has_own_backend() {
            return None;
        }
        let text = statements::text(parse);
        let mut references = self.references(text, traits);
        references.retain(|reference| reference.command == Command::Execute);
        if self.is_premature(references.first()?) {
            return Some(self.wait());
        }
        let renamed = self.with_server_names(text, &references);
        self.describe_other(&[&renamed, &parse[text.len()..]].concat(), length);
        Some(Step::Next)
    }

    /// Replaces the message with a Describe or Close of another statement.
    fn replace(&mut self, tag: u8, length: usize, name: &[u8]) {
        let whole = HEADER_BYTES + length;
        self.splice.drop(self.at, self.at + whole);
        self.at += whole;
        put_message(self.splice.output(), tag, &[b"S", name, b"\0"]);
    }

    /// Keeps a client from accessing the statements of other clients.
    pub(super) fn refuse_our_names(&self, name: &[u8]) -> Result<(), Failure> {
        if name.starts_with(NAME_PREFIX.as_bytes()) {
            let text = format!("statement names that begin with {NAME_PREFIX} are reserved");
            return Err(violation(text));
        }
        Ok(())
    }
}
