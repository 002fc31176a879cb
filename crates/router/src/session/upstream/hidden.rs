//! Inserts the router's own statements, whose responses are hidden, before the client's current message.

use bytes::BufMut as _;

use super::{Forwarder, NOBODY};
use crate::wire::messages::{HEADER_BYTES, put_message};

/// The name of the router's portal, and of its statement where that is prepared for a single use.
const NAME: &[u8] = b"__synapsedb_marker";
/// The name of a statement that replaces the client's for one Bind or Describe.
const ANSWER: &[u8] = b"__synapsedb_answer";

impl Forwarder<'_, '_> {
    /// Separates a Query from preceding extended messages that lack a Sync.
    pub(crate) fn fence(&mut self) {
        if self.client.inbox.is_batch_open() {
            let out = self.splice.output_at(self.at);
            put_message(out, b'C', &[b"S", NOBODY, b"\0"]);
            self.server.expected.fence();
        }
    }

    /// Ends the router's own messages with a Sync whose response is hidden.
    pub(crate) fn hidden_sync(&mut self) {
        put_message(self.splice.output_at(self.at), b'S', &[]);
        self.server.expected.hidden_sync();
    }

    /// Inserts a Query whose response is hidden. No other request may be in progress.
    pub(crate) fn prelude(&mut self, sql: &str) {
        put_message(self.splice.output_at(self.at), b'Q', &[sql.as_bytes(), b"\0"]);
        self.server.unnamed = None;
        self.server.expected.prelude();
    }

    /// Inserts a statement into the batch, and leaves nothing of it on the connection.
    pub(crate) fn run_once(&mut self, sql: &str) {
        self.run_once_with(sql.as_bytes(), &[0; 2], &[0; 6]);
    }

    /// Like [`run_once`](Self::run_once), with parameters: `types` ends the Parse message, and `values` ends the Bind.
    pub(crate) fn run_once_with(&mut self, sql: &[u8], types: &[u8], values: &[u8]) {
        let out = self.splice.output_at(self.at);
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
        put_message(self.splice.output(), b'C', &[&[kind], NAME, b"\0"]);
        self.server.expected.answer();
    }

    /// Inserts the execution of a prepared statement without parameters, whose response is hidden.
    pub(crate) fn run(&mut self, statement: &[u8]) {
        self.run_with(statement, &[0; 6]);
    }

    /// Like [`run`](Self::run), with parameters: `values` ends the Bind message.
    pub(crate) fn run_with(&mut self, statement: &[u8], values: &[u8]) {
        let out = self.splice.output_at(self.at);
        put_message(out, b'C', &[b"P", NAME, b"\0"]);
        put_message(out, b'B', &[NAME, b"\0", statement, b"\0", values]);
        put_message(out, b'E', &[NAME, &[0; 5]]);
        self.server.expected.marker();
    }

    /// Replaces the current Query.
    pub(crate) fn replace_query(&mut self, sql: impl AsRef<[u8]>, length: usize) {
        self.fence();
        self.splice.drop(self.at, self.at + HEADER_BYTES + length);
        put_message(self.splice.output(), b'Q', &[sql.as_ref(), b"\0"]);
        self.at += HEADER_BYTES + length;
        self.statements.query_sent(self.client, self.commit, self.server);
    }

    /// Binds `sql` in place of a client's statement. The names occupy the first `values` bytes of the Bind's body.
    pub(super) fn bind_own(&mut self, portal: &[u8], sql: &str, length: usize, values: usize) {
        self.bind_other(portal, &[sql.as_bytes(), b"\0\0\0"].concat(), length, values);
    }

    /// Like [`bind_own`](Self::bind_own), with the text and the parameter types as in a Parse.
    pub(super) fn bind_other(&mut self, portal: &[u8], parse: &[u8], length: usize, values: usize) {
        let begin = self.at + HEADER_BYTES;
        self.splice.drop(self.at, begin + values);
        self.parse_other(parse);
        let out = self.splice.output();
        out.put_u8(b'B');
        let names = portal.len() + ANSWER.len() + 2;
        out.put_u32((length - values + names + 4) as u32);
        out.put_slice(portal);
        out.put_u8(0);
        out.put_slice(ANSWER);
        out.put_u8(0);
        self.at = begin + values;
        self.client.inbox.set_passing(length - values);
    }

    /// Describes the statement with this Parse body in place of the client's.
    pub(super) fn describe_other(&mut self, parse: &[u8], length: usize) {
        self.splice.drop(self.at, self.at + HEADER_BYTES + length);
        self.at += HEADER_BYTES + length;
        self.parse_other(parse);
        put_message(self.splice.output(), b'D', &[b"S", ANSWER, b"\0"]);
    }

    fn parse_other(&mut self, parse: &[u8]) {
        let out = self.splice.output();
        put_message(out, b'C', &[b"S", ANSWER, b"\0"]);
        put_message(out, b'P', &[ANSWER, b"\0", parse]);
        self.server.expected.answer();
        self.server.expected.answer();
    }
}
