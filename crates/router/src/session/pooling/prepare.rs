//! Prepares a client's statements on server connections that lack them, and preserves the order of messages that may
//! fail.

use std::rc::Rc;

use synapsedb_pg::sql::traits::Flags;

use crate::servers::account::add;
use crate::servers::pending_responses::PendingResponses;
use crate::servers::prepared::PrepareAction;
use crate::session::statements;
use crate::session::statements::shared::Statement;
use crate::session::upstream::{Planner, TRIED_OUT};
use crate::wire::messages::put_message;

const ROLLBACK: &[u8] = b"ROLLBACK";

impl Planner<'_, '_> {
    /// Handles the client's Parse of a named statement, and sends a replacement. `rest` is the body after the name.
    pub(crate) fn give_name(&mut self, name: &[u8], rest: &[u8], statement: Rc<Statement>) {
        if let Some(known) = self.statements.named.get(name).cloned() {
            // The server rejects a duplicate name, unless the statement has another error.
            self.try_out(TRIED_OUT, &[b"\0", rest], PendingResponses::answer);
            self.statements.named.refuse(name, Rc::clone(&known));
            self.ensure(&known);
            put_message(&mut self.inserted, b'P', &[&known.name, b"\0", rest]);
            self.server.expected.taken();
            return;
        }
        let may_be_taken =
            self.context.keeps_server() || self.settings.traits().has(Flags::MAY_HOLD);
        if may_be_taken && !name.starts_with(statements::shared::NAME_PREFIX.as_bytes()) {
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

    /// Prepares a statement again, with the parameter types that the server inferred the first time.
    pub(crate) fn prepare(&mut self, statement: &Statement) -> bool {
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
        let out = &mut self.inserted;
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
