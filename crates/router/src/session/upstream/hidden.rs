//! Inserts the router's own statements, whose responses are hidden, before the client's current message or in its
//! place.

use bytes::BufMut as _;

use super::message::BindNames;
use super::plan::{Plan, Planner};
use crate::servers::pending_responses::PendingResponses;
use crate::wire::messages::put_message;

/// A statement that never exists. Closing it only produces a CloseComplete.
pub(crate) const NOBODY: &[u8] = b"__synapsedb_nobody";
/// The name of a statement that is prepared only for its response.
pub(crate) const TRIED_OUT: &[u8] = b"__synapsedb_tried_out";
/// The name of the router's portal, and of its statement where that is prepared for a single use.
const NAME: &[u8] = b"__synapsedb_marker";
/// The name of a statement that replaces the client's for one Bind or Describe.
const ANSWER: &[u8] = b"__synapsedb_answer";

impl Planner<'_, '_> {
    /// Separates a Query from preceding extended messages that lack a Sync.
    pub(crate) fn fence(&mut self) {
        if self.client.inbox.is_batch_open() {
            let out = &mut self.inserted;
            put_message(out, b'C', &[b"S", NOBODY, b"\0"]);
            self.server.expected.fence();
        }
    }

    /// Ends the router's own messages with a Sync whose response is hidden.
    pub(crate) fn hidden_sync(&mut self) {
        put_message(&mut self.inserted, b'S', &[]);
        self.server.expected.hidden_sync();
    }

    /// Inserts a Query whose response is hidden. No other request may be in progress.
    pub(crate) fn prelude(&mut self, sql: &str) {
        put_message(&mut self.inserted, b'Q', &[sql.as_bytes(), b"\0"]);
        self.server.unnamed = None;
        self.server.expected.prelude();
    }

    /// Inserts a statement into the batch, and leaves nothing of it on the connection.
    pub(crate) fn run_once(&mut self, sql: &str) {
        self.run_once_with(sql.as_bytes(), &[0; 2], &[0; 6]);
    }

    /// Like [`run_once`](Self::run_once), with parameters: `types` ends the Parse message, and `values` ends the Bind.
    pub(crate) fn run_once_with(&mut self, sql: &[u8], types: &[u8], values: &[u8]) {
        let out = &mut self.inserted;
        put_message(out, b'C', &[b"S", NAME, b"\0"]);
        put_message(out, b'P', &[NAME, b"\0", sql, b"\0", types]);
        self.server.expected.answer();
        self.server.expected.answer();
        self.run_with(NAME, values);
        self.close_hidden(b'P');
        self.close_hidden(b'S');
    }

    /// Closes the portal (`P`) or the statement (`S`) that has just been inserted.
    pub(crate) fn close_hidden(&mut self, kind: u8) {
        put_message(&mut self.inserted, b'C', &[&[kind], NAME, b"\0"]);
        self.server.expected.answer();
    }

    /// Inserts the execution of a prepared statement without parameters, whose response is hidden.
    pub(crate) fn run(&mut self, statement: &[u8]) {
        self.run_with(statement, &[0; 6]);
    }

    /// Like [`run`](Self::run), with parameters: `values` ends the Bind message.
    pub(crate) fn run_with(&mut self, statement: &[u8], values: &[u8]) {
        let out = &mut self.inserted;
        put_message(out, b'C', &[b"P", NAME, b"\0"]);
        put_message(out, b'B', &[NAME, b"\0", statement, b"\0", values]);
        put_message(out, b'E', &[NAME, &[0; 5]]);
        self.server.expected.marker();
    }

    /// Replaces the current message, which must be complete, with another.
    pub(crate) fn replace_with(&mut self, tag: u8, body: &[&[u8]]) -> Plan {
        put_message(&mut self.inserted, tag, body);
        Plan::Replace(self.message.length)
    }

    /// Makes the current Bind use another statement.
    pub(crate) fn bind_as(&mut self, names: BindNames<'_>, statement: &[u8]) -> Plan {
        let bytes = self.message.length - names.statement.len() + statement.len();
        self.inserted.put_u8(b'B');
        self.inserted.put_u32((bytes + 4) as u32);
        for name in [names.portal, statement] {
            self.inserted.put_slice(name);
            self.inserted.put_u8(0);
        }
        Plan::Replace(names.end())
    }

    /// Binds the statement with this Parse body in place of the client's.
    pub(super) fn bind_other(&mut self, names: BindNames<'_>, parse: &[u8]) -> Plan {
        self.parse_other(parse);
        self.bind_as(names, ANSWER)
    }

    /// Describes the statement with this Parse body in place of the client's.
    pub(crate) fn describe_other(&mut self, parse: &[u8]) -> Plan {
        self.parse_other(parse);
        self.replace_with(b'D', &[b"S", ANSWER, b"\0"])
    }

    /// Like [`try_out`](Self::try_out) under a name of the router. `rest` is the body of the Parse after the name.
    pub(crate) fn try_out_quietly(&mut self, rest: &[u8], answered: fn(&mut PendingResponses)) {
        self.try_out(TRIED_OUT, &[rest], answered);
    }

    /// Prepares a statement only to obtain the response.
    pub(crate) fn try_out(
        &mut self,
        name: &[u8],
        rest: &[&[u8]],
        answered: impl FnOnce(&mut PendingResponses),
    ) {
        let out = &mut self.inserted;
        put_message(out, b'P', &[&[name], rest].concat());
        put_message(out, b'C', &[b"S", name, b"\0"]);
        answered(&mut self.server.expected);
        self.server.expected.answer();
    }

    fn parse_other(&mut self, parse: &[u8]) {
        let out = &mut self.inserted;
        put_message(out, b'C', &[b"S", ANSWER, b"\0"]);
        put_message(out, b'P', &[ANSWER, b"\0", parse]);
        self.server.expected.answer();
        self.server.expected.answer();
    }
}
