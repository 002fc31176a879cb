//! Rejects a prepared statement whose result type has changed, also on a connection that lacks the statement.
//!
//! Drivers cache the types of a statement, and would misread other ones. The client's message therefore waits until
//! the server has described the new statement.

use std::collections::HashMap;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use synapsedb_pg::sql::traits::Flags;

use super::SessionStatements;
use super::shared::Statement;
use super::signature::Signature;
use crate::servers::connection::Connection;
use crate::servers::pending_responses::StatementId;
use crate::session::context::SessionContext;
use crate::session::upstream::{Forwarder, NOBODY, Step};
use crate::wire::messages::{error_field, put_message, second_text, split_text};

/// A statement that never exists. Its Describe aborts the transaction, as the server's own error would.
const CHANGED: &str = "__synapsedb_changed_result";
/// PostgreSQL's error. Drivers recognize it by the routine, and prepare the statement again.
const ERROR: &[u8] = b"SERROR\0VERROR\0C0A000\0Mcached plan must not change result type\0\
    Fplancache.c\0RRevalidateCachedQuery\0\0";

/// The router's own Describe messages.
#[derive(Default)]
pub(crate) struct Revalidation {
    /// The body of the last ParameterDescription.
    parameters: Vec<u8>,
    latest: Rc<Signature>,
    /// The statements whose description has been requested since the last checkout began.
    requested: HashMap<StatementId, Weak<Statement>>,
    /// The statement that the client's waiting message named before it was resolved in the current parse context.
    pub(crate) awaited: Option<Rc<Statement>>,
}

impl Revalidation {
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
        let state = &mut self.revalidation;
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

impl Forwarder<'_, '_> {
    /// Has the server describe a statement immediately after its Parse, unless its signature is known.
    pub(super) fn request_signature(&mut self, statement: &Rc<Statement>) {
        // A temporary table can give the statement other types than it has for the clients that share it.
        if (statement.meaning.is_none() || !self.server.usage.has_temporary_objects)
            && statement.own.is_none()
            && !statement.traits.has(Flags::UTILITY)
            && statement.signature(&self.context.account).is_none()
        {
            self.describe(statement);
        }
    }

    /// Checks the statement of a Bind or Describe. Returns `None` if the message continues as usual.
    pub(crate) fn revalidate(&mut self, tag: u8, length: usize) -> Option<Step> {
        let body = self.received(self.at, length);
        let name = match tag {
            b'B' => second_text(body)?,
            b'D' => split_text(body.strip_prefix(b"S")?)?.0,
            _ => return None,
        };
        let named = self.statements.named.get(name)?;
        let awaited = self.statements.revalidation.awaited.take();
        if awaited.is_none()
            && self.server.prepared.is_known(named.id)
            && self.settings.parse_state.is_current(named, self.server)
            || self.server.expected.is_skipping()
            || self.server.expected.is_copying()
        {
            return None;
        }
        let (named, is_described) = (Rc::clone(named), awaited.is_some());
        let original = awaited.unwrap_or_else(|| Rc::clone(&named));
        let expected = original.signature(&self.context.account)?;
        if expected.columns.is_empty() {
            return None;
        }
        if self.is_busy() {
            return Some(self.wait());
        }
        let statement = self.resolve(name, named);
        let actual = match is_described {
            true => Rc::clone(&self.statements.revalidation.latest),
            false if self.prepare(&statement) => {
                return Some(self.await_description(&statement, original));
            }
            false => statement.signature(&self.context.account)?,
        };
        if expected.has_result_type_of(&actual) {
            return None;
        }
        original.stale.set(true);
        self.statements.named.stands_for(name, original);
        Some(self.reject(&statement, length))
    }

    /// Has the server check the result type of a statement whose Bind is about to use a rewritten text.
    pub(crate) fn revalidate_rewritten(&mut self, name: &[u8], statement: Rc<Statement>) {
        if statement.signature(&self.context.account).is_none_or(|it| it.columns.is_empty()) {
            return;
        }
        let statement = self.resolve(name, statement);
        self.ensure_named(&statement);
        // The CloseComplete separates the description from the responses to the client's messages.
        put_message(self.splice.output_at(self.at), b'C', &[b"S", NOBODY, b"\0"]);
        self.server.expected.answer();
        self.describe(&statement);
        self.statements.named.note_used(statement);
    }

    fn await_description(&mut self, statement: &Rc<Statement>, original: Rc<Statement>) -> Step {
        self.describe(statement);
        put_message(self.splice.output(), b'H', &[]);
        self.server.expected.hold_client();
        self.client.inbox.set_batch_open(true);
        self.statements.revalidation.awaited = Some(original);
        Step::More
    }

    fn describe(&mut self, statement: &Rc<Statement>) {
        self.describe_as(&statement.name, statement);
    }

    /// Inserts a Describe of a statement that has this name on the server.
    pub(crate) fn describe_as(&mut self, name: &[u8], statement: &Rc<Statement>) {
        put_message(self.splice.output_at(self.at), b'D', &[b"S", name, b"\0"]);
        self.statements.revalidation.requested.insert(statement.id, Rc::downgrade(statement));
        self.server.expected.description(statement.id);
    }

    /// Makes the current message fail. The statement is closed, so that its other clients check it too.
    fn reject(&mut self, statement: &Statement, length: usize) -> Step {
        let out = self.splice.output_at(self.at);
        put_message(out, b'C', &[b"S", &statement.name, b"\0"]);
        put_message(out, b'D', &[b"S", CHANGED.as_bytes(), b"\0"]);
        self.server.prepared.close(statement.id, self.server.expected.request());
        self.server.expected.evicted(statement.id);
        self.client.inbox.set_batch_open(true);
        self.drop_message(length)
    }
}

/// Identifies the OIDs that a server uses. They survive a restart, but not a reseed.
pub(crate) fn data_identity(context: &SessionContext, server: &Connection) -> Option<String> {
    let state = context.cluster().state.borrow();
    let member = state.members.get(&server.node())?;
    Some(format!("{} {}", member.uuid, member.incarnation.0))
}

/// The error that the client receives for a rejected statement, if the server's error stands for one.
pub(crate) fn error_for(body: &[u8]) -> Option<Bytes> {
    error_field(body, b'C').filter(|sqlstate| *sqlstate == "26000")?;
    error_field(body, b'M').filter(|message| message.contains(CHANGED))?;
    let mut message = Vec::new();
    put_message(&mut message, b'E', &[ERROR]);
    Some(message.into())
}
