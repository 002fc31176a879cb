//! Obtains the parameter and result types of a client's prepared statements by hidden Describe messages.

use std::collections::HashMap;
use std::rc::{Rc, Weak};

use super::SessionStatements;
use super::shared::Statement;
use super::signature::Signature;
use crate::servers::connection::Connection;
use crate::servers::pending_responses::StatementId;
use crate::session::context::SessionContext;
use crate::session::upstream::Planner;
use crate::wire::messages::put_message;

/// The router's own Describe messages.
#[derive(Default)]
pub(crate) struct Descriptions {
    /// The body of the last ParameterDescription.
    parameters: Vec<u8>,
    pub(crate) latest: Rc<Signature>,
    /// The statements whose description has been requested since the last checkout began.
    requested: HashMap<StatementId, Weak<Statement>>,
    /// The statement that the client's waiting message named before it was resolved in the current parse context.
    pub(crate) awaited: Option<Rc<Statement>>,
}

impl Descriptions {
    /// No request is in progress.
    pub(crate) fn reset(&mut self) {
        self.awaited = None;
        if !self.requested.is_empty() {
            self.requested = HashMap::new();
        }
    }
}

impl SessionStatements {
    /// Whether a message is a response to a Describe of the router.
    pub(crate) fn takes_description(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        tag: u8,
        body: &[u8],
    ) -> bool {
        let Some(id) = server.expected.describing() else { return false };
        let state = &mut self.descriptions;
        match tag {
            b't' => body.clone_into(&mut state.parameters),
            b'T' | b'n' => {
                server.expected.described();
                let data = data_identity(context, server);
                state.latest = Rc::new(Signature::new(&state.parameters, body, data.as_deref()));
                if let Some(statement) = state.requested.remove(&id).and_then(|it| it.upgrade()) {
                    statement.note_signature(&context.account, &state.latest);
                }
            }
            _ => return false,
        }
        true
    }
}

impl Planner<'_, '_> {
    /// Inserts a Describe of a statement that has this name on the server.
    pub(crate) fn describe_as(&mut self, name: &[u8], statement: &Rc<Statement>) {
        put_message(&mut self.inserted, b'D', &[b"S", name, b"\0"]);
        self.statements.descriptions.requested.insert(statement.id, Rc::downgrade(statement));
        self.server.expected.description(statement.id);
    }
}

/// Identifies the OIDs that a server uses. They survive a restart, but not a reseed.
pub(crate) fn data_identity(context: &SessionContext, server: &Connection) -> Option<String> {
    let state = context.cluster().state.borrow();
    let member = state.members.get(&server.node())?;
    Some(format!("{} {}", member.uuid, member.incarnation.0))
}
