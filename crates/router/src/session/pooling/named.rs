//! Gives the named statements of a pooled session the server's names, and prepares those that its connection lacks.

use std::rc::Rc;

use synapsedb_pg::sql::prepared_names::Command;
use synapsedb_pg::sql::traits::Flags;

use crate::session::routing::router_settings;
use crate::session::statements;
use crate::session::statements::shared::Statement;
use crate::session::upstream::{BindNames, NOBODY, Plan, Planner};

impl Planner<'_, '_> {
    /// `rest` is the body of the Parse after the name.
    pub(crate) fn parse_pooled(&mut self, name: &[u8], rest: &[u8]) -> Plan {
        let text = statements::text(rest);
        let statement = self.settings.parse_state.statement(
            &self.context.worker.statements,
            Some(self.server),
            rest,
            || router_settings::facts(text),
        );
        self.note_text(text, statement.traits);
        self.give_name(name, rest, statement);
        Plan::Replace(self.message.length)
    }

    pub(crate) fn bind_pooled(
        &mut self,
        names: BindNames<'_>,
        statement: Rc<Statement>,
        seen: Flags,
    ) -> Plan {
        let statement = self.resolve(names.statement, statement);
        self.ensure_named(&statement);
        self.settings.parse_state.note_change(
            &self.context.worker.statements,
            statements::text(&statement.body),
            seen,
        );
        let plan = self.bind_as(names, &statement.name);
        self.statements.named.note_used(statement);
        plan
    }

    pub(crate) fn describe_pooled(&mut self, name: &[u8], statement: Rc<Statement>) -> Plan {
        if let Some(plan) = self.describe_execute(&statement.body, statement.traits) {
            return plan;
        }
        let statement = self.resolve(name, statement);
        self.ensure_named(&statement);
        let plan = self.replace_with(b'D', &[b"S", &statement.name, b"\0"]);
        self.statements.named.note_used(statement);
        plan
    }

    /// The server keeps the statement for other clients. If there are none, the next Parse gets a new plan.
    pub(crate) fn close_pooled(&mut self, name: &[u8], statement: &Rc<Statement>) -> Plan {
        let held_by_name_and_here = Rc::strong_count(statement) == 2;
        statement.stale.set(statement.stale.get() || held_by_name_and_here);
        self.note_close(name);
        self.replace_with(b'C', &[b"S", NOBODY, b"\0"])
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
    pub(crate) fn describe_execute(&mut self, parse: &[u8], traits: Flags) -> Option<Plan> {
        let text = statements::text(parse);
        let mut references = self.references(text, traits);
        references.retain(|reference| reference.command == Command::Execute);
        if self.is_premature(references.first()?) {
            return Some(Plan::Wait);
        }
        let renamed = self.with_server_names(text, &references);
        Some(self.describe_other(&[&renamed, &parse[text.len()..]].concat()))
    }
}
