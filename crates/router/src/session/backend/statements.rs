//! Records a session's prepared statements and the proof that it is restorable, while its messages pass unchanged.

use std::rc::Rc;

use synapsedb_pg::sql::prepared_names::{Command, Reference};
use synapsedb_pg::sql::traits::Flags;

use super::{proof, restoration, type_oids};
use crate::servers::pending_responses::PendingResponses;
use crate::session::routing::router_settings;
use crate::session::statements::shared::Statement;
use crate::session::statements::{self, revalidation};
use crate::session::upstream::{Forwarder, Step};
use crate::wire::messages::{Failure, HEADER_BYTES, put_message};

impl Forwarder<'_, '_> {
    /// Records the execution of the current statement.
    pub(crate) fn note_in_proof(&mut self, text: &[u8]) {
        let settings = &mut *self.settings;
        if settings.proof.obstacle().is_some() {
            return;
        }
        let obstacle = proof::obstacle_in(text, settings.effects.current());
        if let Some(why) = obstacle.or_else(|| settings.custom.pin(false)) {
            return settings.proof.refute(self.context, why);
        }
        let digest = &mut settings.proof.premises.stateful_code;
        // A read on a replica must not keep the session from moving to the primary.
        if digest.is_none() && !self.client.pacing.is_guess() {
            *digest = settings.effects.stateful_code(&self.context.worker);
        }
    }

    /// Checks the parameter types in the part of a Parse body that follows the name.
    ///
    /// # Errors
    /// The session must end.
    pub(crate) fn admit_declared_types(&mut self, parse: &[u8]) -> Result<(), Failure> {
        if !type_oids::are_declared(parse) {
            return Ok(());
        }
        let data = || revalidation::data_identity(self.context, self.server).unwrap_or_default();
        type_oids::admit(self.context, self.client, &mut self.settings.proof, data)
    }

    /// Checks a statement that the client is about to bind or describe. Few drivers would prepare it again after an
    /// error, but every pool replaces a closed connection.
    ///
    /// # Errors
    /// The session must end.
    pub(crate) fn admit_statement(&self, statement: &Statement) -> Result<(), Failure> {
        match statement.is_lost.get() {
            true => Err(super::termination(self.context, restoration::LOST)),
            false => Ok(()),
        }
    }

    /// Forwards the Parse of a named statement. `rest` is the body after the name.
    pub(crate) fn pass_parse(&mut self, name: &[u8], rest: &[u8], length: usize) -> Step {
        let text = statements::text(rest);
        let statement = self.context.worker.statements.of_one(rest, router_settings::facts(text));
        self.note_text(text, statement.traits);
        if !Rc::ptr_eq(&statement.said, &statement.body) {
            self.splice.drop(self.at, self.at + HEADER_BYTES + length);
            put_message(self.splice.output(), b'P', &[name, b"\0", &statement.body]);
        }
        self.at += HEADER_BYTES + length;
        self.server.expected.names_statement();
        let has_types = statement.own.is_none() && !statement.traits.has(Flags::UTILITY);
        if has_types && self.settings.proof.obstacle().is_none() {
            self.describe_as(name, &statement);
        }
        self.statements.named.change(name, Some(statement), self.server.expected.request());
        Step::Next
    }

    /// Records the uses of protocol-level statements by EXECUTE and DEALLOCATE.
    pub(crate) fn note_references(&mut self, references: &[Reference]) {
        for Reference { command, name, .. } in references {
            let name = name.as_bytes();
            match (command, self.statements.named.get(name).cloned()) {
                (Command::Deallocate, _) if self.data[self.at] == b'Q' => {
                    self.statements.named.deallocate(name);
                }
                (Command::Deallocate, Some(_)) => {
                    // This Parse fails or is skipped exactly if the DEALLOCATE would, and takes no snapshot.
                    self.splice.output_at(self.at);
                    self.try_out_quietly(b"\0show port\0\0\0", PendingResponses::deallocated);
                    self.statements.named.change(name, None, self.server.expected.request());
                }
                (Command::Execute, Some(statement)) => {
                    self.note_use(statements::text(&statement.body), statement.traits);
                    self.note_in_proof(statements::text(&statement.body));
                }
                (Command::Deallocate | Command::Execute, None) | (Command::Prepare, _) => {}
            }
        }
    }
}
