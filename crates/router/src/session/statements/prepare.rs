//! Prepares a client's statements on server connections that lack them, and preserves the order of messages that may
//! fail.

use std::rc::Rc;

use synapsedb_pg::sql::traits::Flags;

use super::shared::Statement;
use crate::servers::account::add;
use crate::servers::pending_responses::PendingResponses;
use crate::servers::prepared::PrepareAction;
use crate::session::statements;
use crate::session::upstream::Forwarder;
use crate::wire::messages::put_message;

/// The name of a statement that is prepared only for its response.
const TRIED_OUT: &[u8] = b"__synapsedb_tried_out";
const ROLLBACK: &[u8] = b"ROLLBACK";

impl Forwarder<'_, '_> {
    /// Whether the message must wait until it is known which statement a name refers to.
    pub(crate) fn must_wait_for(&self, name: &[u8]) -> bool {
        self.is_busy() && self.statements.named.is_open(name, self.server.expected.request())
    }

    /// Handles the client's Parse of a named statement, and sends a replacement. `rest` is the body after the name.
    pub(crate) fn give_name(&mut self, name: &[u8], rest: &[u8], statement: Rc<Statement>) {
        if let Some(known) = self.statements.named.get(name).cloned() {
            // The server rejects a duplicate name, unless the statement has another error.
            self.try_out(TRIED_OUT, &[b"\0", rest], PendingResponses::answer);
            self.statements.named.refuse(name, Rc::clone(&known));
            self.ensure(&known);
            put_message(self.splice.output(), b'P', &[&known.name, b"\0", rest]);
            self.server.expected.taken();
            return;
        }
        let may_be_taken =
            self.context.keeps_server() || self.settings.traits().has(Flags::MAY_HOLD);
        if may_be_taken && !name.starts_with(statements::NAME_PREFIX.as_bytes()) {
            // The server reports an error if PREPARE has used the name.
            self.try_out(name, &[b"\0\0\0\0"], PendingResponses::answer);
        }
        if self.prepare_with(&statement, || None) {
            self.server.expected.parse(statement.id);
            self.request_signature(&statement);
        } else {
            // The server has the statement. In a failed transaction, it accepts only statements
            // that end the failed state.
            let text = statements::text(rest).trim_ascii_start();
            let first = text.get(..ROLLBACK.len()).unwrap_or_default();
            let ends = statement.traits.has(Flags::END) || first.eq_ignore_ascii_case(ROLLBACK);
            let text = if ends { ROLLBACK } else { b"SELECT" };
            self.try_out(TRIED_OUT, &[b"\0", text, b"\0\0\0"], PendingResponses::names_statement);
        }
        let request = self.server.expected.request();
        self.statements.named.change(name, Some(statement), request);
    }

    /// Like [`try_out`](Self::try_out) under a name of the router. `rest` is the body of the Parse after the name.
    pub(crate) fn try_out_quietly(&mut self, rest: &[u8], answered: fn(&mut PendingResponses)) {
        self.try_out(TRIED_OUT, &[rest], answered);
    }

    /// Prepares a statement only to obtain the response.
    fn try_out(
        &mut self,
        name: &[u8],
        rest: &[&[u8]],
        answered: impl FnOnce(&mut PendingResponses),
    ) {
        let out = self.splice.output();
        put_message(out, b'P', &[&[name], rest].concat());
        put_message(out, b'C', &[b"S", name, b"\0"]);
        answered(&mut self.server.expected);
        self.server.expected.answer();
    }

    /// Prepares a statement that the server lacks, before the current message.
    pub(crate) fn ensure(&mut self, statement: &Rc<Statement>) {
        self.prepare(statement);
    }

    /// Like [`ensure`](Self::ensure) for a statement of the client.
    pub(crate) fn ensure_named(&mut self, statement: &Rc<Statement>) {
        if self.prepare(statement) {
            self.request_signature(statement);
        }
    }

    /// Like [`ensure`](Self::ensure) before a Query, which must run even if the Parse fails.
    pub(crate) fn ensure_for_query(&mut self, statement: &Rc<Statement>) {
        if self.prepare(statement) {
            self.hidden_sync();
        }
    }

    /// Prepares the client's unnamed statement if the server lacks it.
    pub(crate) fn ensure_unnamed(&mut self) {
        let own = self.statements.unnamed.number();
        // A pinned session can have a statement whose text was too long to be kept.
        if self.statements.unnamed.body().is_empty() && !self.context.keeps_server() {
            // The client has no unnamed statement, and must not execute another client's.
            put_message(self.splice.output_at(self.at), b'C', &[b"S\0"]);
            self.server.expected.answer();
            self.server.unnamed = None;
        }
        if self.statements.unnamed.body().is_empty() || self.server.has_unnamed(own) {
            return;
        }
        self.server.takes_unnamed(own);
        let out = self.splice.output_at(self.at);
        put_message(out, b'P', &[b"\0", self.statements.unnamed.body()]);
        self.server.expected.injected(None);
    }

    /// Prepares a statement again, with the parameter types that the server inferred the first time.
    pub(super) fn prepare(&mut self, statement: &Statement) -> bool {
        let account = &self.context.account;
        let is_sent = self.prepare_with(statement, || statement.typed_body(account));
        if is_sent {
            self.server.expected.injected(Some(statement.id));
            self.restore_current_settings(statement);
        }
        is_sent
    }

    /// Inserts a Parse before the current message unless the server has the statement, and a Close for any evicted
    /// statement. Returns whether it did.
    fn prepare_with(
        &mut self,
        statement: &Statement,
        typed: impl FnOnce() -> Option<Vec<u8>>,
    ) -> bool {
        let request = self.server.expected.request();
        let need = self.server.prepared.need(statement.id, request);
        if need == PrepareAction::Nothing {
            return false;
        }
        self.server.prepared.send(statement.id, request, need);
        self.apply_original_settings(statement);
        let out = self.splice.output_at(self.at);
        if need == PrepareAction::CloseAndParse {
            put_message(out, b'C', &[b"S", &statement.name, b"\0"]);
            self.server.expected.evicted(statement.id);
        }
        let max = self.context.worker.config().prepared_statements_max;
        while let Some(evicted) = self.server.prepared.evict(max, request) {
            put_message(out, b'C', &[b"S", &statements::name(evicted), b"\0"]);
            self.server.expected.evicted(evicted);
        }
        add(&self.context.account.counters.server_parses, 1);
        put_message(
            out,
            b'P',
            &[&statement.name, b"\0", typed().as_deref().unwrap_or(&statement.body)],
        );
        true
    }
}
