//! Rejects a prepared statement whose result type has changed, also on a connection that lacks the statement.
//!
//! Drivers cache the types of a statement, and would misread other ones. The client's message therefore waits until
//! the server has described the new statement.

use std::rc::Rc;

use bytes::Bytes;
use synapsedb_pg::sql::traits::Flags;

use crate::session::statements::shared::Statement;
use crate::session::upstream::{NOBODY, Plan, Planner};
use crate::wire::messages::{error_field, put_message, second_text, split_text};

/// A statement that never exists. Its Describe aborts the transaction, as the server's own error would.
const CHANGED: &str = "__synapsedb_changed_result";
/// PostgreSQL's error. Drivers recognize it by the routine, and prepare the statement again.
const ERROR: &[u8] = b"SERROR\0VERROR\0C0A000\0Mcached plan must not change result type\0\
    Fplancache.c\0RRevalidateCachedQuery\0\0";

impl Planner<'_, '_> {
    /// Has the server describe a statement immediately after its Parse, unless its signature is known.
    pub(crate) fn request_signature(&mut self, statement: &Rc<Statement>) {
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
    pub(crate) fn revalidate(&mut self) -> Option<Plan> {
        let body = self.message.received();
        let name = match self.message.tag {
            b'B' => second_text(body)?,
            b'D' => split_text(body.strip_prefix(b"S")?)?.0,
            _ => return None,
        };
        let named = self.statements.named.get(name)?;
        let awaited = self.statements.descriptions.awaited.take();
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
            return Some(Plan::Wait);
        }
        let statement = self.resolve(name, named);
        let actual = match is_described {
            true => Rc::clone(&self.statements.descriptions.latest),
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
        Some(self.reject(&statement))
    }

    /// Has the server check the result type of a statement whose Bind is about to use a rewritten text.
    pub(crate) fn revalidate_rewritten(&mut self, name: &[u8], statement: Rc<Statement>) {
        if statement.signature(&self.context.account).is_none_or(|it| it.columns.is_empty()) {
            return;
        }
        let statement = self.resolve(name, statement);
        self.ensure_named(&statement);
        // The CloseComplete separates the description from the responses to the client's messages.
        put_message(&mut self.inserted, b'C', &[b"S", NOBODY, b"\0"]);
        self.server.expected.answer();
        self.describe(&statement);
        self.statements.named.note_used(statement);
    }

    fn await_description(&mut self, statement: &Rc<Statement>, original: Rc<Statement>) -> Plan {
        self.describe(statement);
        put_message(&mut self.inserted, b'H', &[]);
        self.server.expected.hold_client();
        self.client.inbox.set_batch_open(true);
        self.statements.descriptions.awaited = Some(original);
        Plan::AwaitInput
    }

    fn describe(&mut self, statement: &Rc<Statement>) {
        self.describe_as(&statement.name, statement);
    }

    /// Makes the current message fail. The statement is closed, so that its other clients check it too.
    fn reject(&mut self, statement: &Statement) -> Plan {
        let out = &mut self.inserted;
        put_message(out, b'C', &[b"S", &statement.name, b"\0"]);
        put_message(out, b'D', &[b"S", CHANGED.as_bytes(), b"\0"]);
        self.server.prepared.close(statement.id, self.server.expected.request());
        self.server.expected.evicted(statement.id);
        self.client.inbox.set_batch_open(true);
        Plan::Skip
    }
}

/// The error that the client receives for a rejected statement, if the server's error stands for one.
pub(crate) fn error_for(body: &[u8]) -> Option<Bytes> {
    error_field(body, b'C').filter(|sqlstate| *sqlstate == "26000")?;
    error_field(body, b'M').filter(|message| message.contains(CHANGED))?;
    let mut message = Vec::new();
    put_message(&mut message, b'E', &[ERROR]);
    Some(message.into())
}
