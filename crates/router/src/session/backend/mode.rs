//! Records a session's prepared statements and the proof that it is restorable, while its messages pass unchanged.

use synapsedb_pg::sql::prepared_names::{Command, Reference};
use synapsedb_pg::sql::traits::Flags;

use super::{proof, restoration, type_oids};
use crate::servers::pending_responses::PendingResponses;
use crate::session::modules::{Mode, Module};
use crate::session::routing::router_settings;
use crate::session::statements::shared::Statement;
use crate::session::statements::{self, description::data_identity};
use crate::session::upstream::{Plan, Planner};
use crate::wire::messages::Failure;

/// The client's messages pass unchanged.
pub(crate) struct OwnBackendMode;

impl Module for OwnBackendMode {}

impl Mode for OwnBackendMode {
    fn check_parse(&self, planner: &mut Planner<'_, '_>, rest: &[u8]) -> Result<(), Failure> {
        if !type_oids::are_declared(rest) {
            return Ok(());
        }
        let Planner { context, client, settings, server, .. } = planner;
        let data = || data_identity(context, server).unwrap_or_default();
        type_oids::admit(context, client, &mut settings.proof, data)
    }

    fn parse_named(&self, planner: &mut Planner<'_, '_>, name: &[u8], rest: &[u8]) -> Plan {
        let (shared, text) = (&planner.context.worker.statements, statements::text(rest));
        let statement = shared.of_one(rest, router_settings::facts(text));
        planner.note_text(text, statement.traits);
        let plan = planner.replace_with(b'P', &[name, b"\0", &statement.body]);
        planner.server.expected.names_statement();
        let has_types = statement.own.is_none() && !statement.traits.has(Flags::UTILITY);
        if has_types && planner.settings.proof.obstacle().is_none() {
            planner.describe_as(name, &statement);
        }
        planner.statements.named.change(name, Some(statement), planner.server.expected.request());
        plan
    }

    fn resolve_names(
        &self,
        planner: &mut Planner<'_, '_>,
        _: &[u8],
        references: &[Reference],
    ) -> Option<Vec<u8>> {
        planner.note_references(references);
        None
    }

    fn note_execution(&self, planner: &mut Planner<'_, '_>, text: &[u8]) {
        planner.note_in_proof(text);
    }

    fn note_unreadable(&self, planner: &mut Planner<'_, '_>, why: &'static str) {
        planner.settings.proof.refute(planner.context, why);
    }
}

impl Planner<'_, '_> {
    /// Records the execution of the current statement.
    fn note_in_proof(&mut self, text: &[u8]) {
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

    /// Records the uses of protocol-level statements by EXECUTE and DEALLOCATE.
    fn note_references(&mut self, references: &[Reference]) {
        for Reference { command, name, .. } in references {
            let name = name.as_bytes();
            match (command, self.statements.named.get(name).cloned()) {
                (Command::Deallocate, _) if self.message.tag == b'Q' => {
                    self.statements.named.deallocate(name);
                }
                (Command::Deallocate, Some(_)) => {
                    // This Parse fails or is skipped exactly if the DEALLOCATE would, and takes no snapshot.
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
