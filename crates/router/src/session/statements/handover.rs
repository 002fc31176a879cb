//! Passes the properties that PostgreSQL fixed when it prepared a client's statements to the next agent.

use std::rc::Rc;

use serde::{Deserialize, Serialize};

use super::SessionStatements;
use super::signature::Signature;
use crate::servers::settings::Settings;
use crate::session::context::SessionContext;

/// The types of a named statement, and the settings under which its literals were read.
#[derive(Serialize, Deserialize)]
pub(crate) struct StatementOrigin {
    name: Vec<u8>,
    signature: Option<Signature>,
    literal_settings: Option<Settings>,
}

impl SessionStatements {
    pub(crate) fn origins(&self, context: &SessionContext) -> Vec<StatementOrigin> {
        let statements = self.named.iter().filter(|(_, statement)| statement.own.is_none());
        let origins = statements.map(|(name, statement)| {
            let literals =
                statement.literals.context().filter(|_| statement.has_contextual_literals());
            StatementOrigin {
                name: name.to_vec(),
                signature: statement.signature(&context.account).as_deref().cloned(),
                literal_settings: literals.map(|it| it.settings.clone()),
            }
        });
        origins.filter(|it| it.signature.is_some() || it.literal_settings.is_some()).collect()
    }

    /// The statement remains the client's own until its next use has compared it with the shared one.
    pub(crate) fn restore_origin(&mut self, context: &SessionContext, origin: StatementOrigin) {
        let Some(shared) = self.named.get(&origin.name[..]) else { return };
        let statements = &context.worker.statements;
        let statement = statements.again(shared, None, None);
        if let Some(signature) = origin.signature {
            statement.note_signature(&context.account, &Rc::new(signature));
        }
        let original = origin.literal_settings.map(|settings| statements.meaning(settings));
        if let Some(original) = original.or_else(|| shared.literals.context()) {
            statement.literals.note_context(&original);
        }
        self.named.stands_for(&origin.name, statement);
    }
}
