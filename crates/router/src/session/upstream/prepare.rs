//! Prepares a client's statements on server connections that lack them, and preserves the order of messages that may
//! fail.

use std::ops::Range;
use std::rc::Rc;

use synapsedb_pg::sql::statement::{self, Deallocate};
use synapsedb_pg::sql::traits::Flags;

use super::{Forwarder, NOBODY, Step};
use crate::servers::account::add;
use crate::servers::pending_responses::PendingResponses;
use crate::servers::prepared::PrepareAction;
use crate::session::statements::{self, Statement};
use crate::wire::messages::{HEADER_BYTES, put_message};

/// A statement that is prepared for its answer only.
const TRIED_OUT: &[u8] = b"__synapsedb_tried_out";
const ROLLBACK: &[u8] = b"ROLLBACK";

impl Forwarder<'_, '_> {
    /// `DEALLOCATE name` of a statement that the client prepared by Parse, which the server knows by another name.
    pub(super) fn deallocate(&mut self, text: &[u8], seen: Flags, length: usize) -> Option<Step> {
        if !seen.has(Flags::MAY_RELEASE) || self.session.inbox.is_batch_open() {
            return None;
        }
        let Some(Deallocate::Name(name)) = statement::deallocate(text) else { return None };
        let name = name.as_bytes();
        let is_known = self.session.prepared.contains_key(name);
        if self.must_wait_for(name) || is_known && self.is_busy() {
            return Some(self.wait());
        }
        if !is_known {
            return None;
        }
        self.session.prepared.deallocate(name);
        // The server says what it would have said, about a statement made for this.
        let sql = b"PREPARE \"__synapsedb_gone\" AS SELECT; DEALLOCATE \"__synapsedb_gone\"\0";
        // Its first answer, that of PREPARE, is kept from the client.
        self.session.hides_next_tag = true;
        self.splice.drop(self.at, self.at + HEADER_BYTES + length);
        put_message(self.splice.output(), b'Q', &[sql]);
        self.at += HEADER_BYTES + length;
        self.server.expected.query();
        Some(Step::Next)
    }

    /// Whether a text names statements behind EXECUTE that the client has prepared by Parse, and which.
    pub(super) fn executed(&self, text: &[u8], seen: Flags) -> Vec<(Range<usize>, String)> {
        // EXPLAIN EXECUTE does nothing.
        let explains = || matches!(text.trim_ascii_start().first(), Some(b'e' | b'E'));
        let has_names = !self.session.prepared.is_empty()
            && (seen.has(Flags::WRITES) || explains())
            && !self.session.inbox.is_batch_open()
            && text.windows(7).any(|word| word.eq_ignore_ascii_case(b"execute"));
        let mut executed = if has_names { statement::executed(text) } else { Vec::new() };
        executed.retain(|(_, name)| self.session.prepared.contains_key(name.as_bytes()));
        executed
    }

    /// The text with the names that the server knows these statements by. What it lacks is prepared.
    pub(super) fn with_server_names(
        &mut self,
        text: &[u8],
        executed: &[(Range<usize>, String)],
    ) -> Vec<u8> {
        let (mut renamed, mut from, mut is_prepared) = (Vec::new(), 0, true);
        for (place, name) in executed {
            let name = name.as_bytes();
            let Some(statement) = self.session.prepared.get(name).cloned() else { continue };
            let seen = self.note_use(statements::text(&statement.body), statement.traits);
            let statement = self.resolve(name, statement);
            if self.prepare(&statement) {
                self.server.expected.injected(Some(statement.id));
                is_prepared = false;
            }
            self.session.parse_state.note_change(
                &self.session.worker.statements,
                statements::text(&statement.body),
                seen,
            );
            renamed.extend(&text[from..place.start]);
            renamed.extend(&*statement.name);
            from = place.end;
        }
        if !is_prepared {
            // If it fails, the Query is answered nevertheless.
            put_message(self.splice.output_at(self.at), b'S', &[]);
            self.server.expected.hidden_sync();
        }
        renamed.extend(&text[from..]);
        renamed
    }

    /// A Query comes: if extended messages stand in front of it without a Sync, it is parted from them.
    pub(crate) fn fence(&mut self) {
        if self.session.inbox.is_batch_open() {
            let out = self.splice.output_at(self.at);
            put_message(out, b'C', &[b"S", NOBODY, b"\0"]);
            self.server.expected.fence();
        }
    }

    /// Whether earlier requests are under way.
    pub(super) fn is_busy(&self) -> bool {
        self.server.expected.cycles() > 0 && !self.server.expected.is_copying()
    }

    /// The message at hand goes on when all is answered that is under way.
    pub(super) fn wait(&mut self) -> Step {
        self.session.pacing.pause();
        Step::More
    }

    /// Whether it is not known before that what a name stands for.
    pub(super) fn must_wait_for(&self, name: &[u8]) -> bool {
        self.is_busy() && self.session.prepared.is_open(name, self.server.expected.request())
    }

    /// The client gives a name to a statement. What goes on stands for its Parse, of which `rest` is behind the name.
    pub(super) fn give_name(&mut self, name: &[u8], rest: &[u8], statement: Rc<Statement>) {
        if let Some(known) = self.session.prepared.get(name).cloned() {
            // The server refuses a name that is taken, if there is nothing else to say of the text.
            self.try_out(&[b"\0", rest], PendingResponses::answer);
            self.session.prepared.refuse(name, Rc::clone(&known));
            self.ensure(&known);
            put_message(self.splice.output(), b'P', &[&known.name, b"\0", rest]);
            self.server.expected.taken();
            return;
        }
        if self.prepare(&statement) {
            self.server.expected.parse(statement.id);
        } else {
            // The server has it. In a transaction that has failed it refuses all but those that end that state.
            let text = statements::text(rest).trim_ascii_start();
            let first = text.get(..ROLLBACK.len()).unwrap_or_default();
            let ends = statement.traits.has(Flags::END) || first.eq_ignore_ascii_case(ROLLBACK);
            let text = if ends { ROLLBACK } else { b"SELECT" };
            self.try_out(&[b"\0", text, b"\0\0\0"], PendingResponses::faked);
        }
        let request = self.server.expected.request();
        self.session.prepared.change(name, Some(statement), request);
    }

    /// Has a statement prepared for the answer only.
    fn try_out(&mut self, rest: &[&[u8]], answered: impl FnOnce(&mut PendingResponses)) {
        let out = self.splice.output();
        put_message(out, b'P', &[&[TRIED_OUT], rest].concat());
        put_message(out, b'C', &[b"S", TRIED_OUT, b"\0"]);
        answered(&mut self.server.expected);
        self.server.expected.answer();
    }

    /// Has the server prepare a statement that it lacks, in front of the message at hand.
    pub(super) fn ensure(&mut self, statement: &Rc<Statement>) {
        if self.prepare(statement) {
            self.server.expected.injected(Some(statement.id));
        }
    }

    /// Has the server prepare the client's unnamed statement if it is not there.
    pub(super) fn ensure_unnamed(&mut self) {
        let own = self.session.unnamed.number();
        if self.session.unnamed.body().is_empty() || self.server.has_unnamed(own) {
            return;
        }
        self.server.takes_unnamed(own);
        let out = self.splice.output_at(self.at);
        put_message(out, b'P', &[b"\0", self.session.unnamed.body()]);
        self.server.expected.injected(None);
    }

    /// Puts a Parse out in front of the message at hand, unless the server has the statement, and a Close of what has
    /// to make room for it. Whether it did.
    fn prepare(&mut self, statement: &Rc<Statement>) -> bool {
        let request = self.server.expected.request();
        let need = self.server.prepared.need(statement.id, request);
        if need == PrepareAction::Nothing {
            return false;
        }
        self.server.prepared.send(statement.id, request, need);
        let out = self.splice.output_at(self.at);
        if need == PrepareAction::CloseAndParse {
            put_message(out, b'C', &[b"S", &statement.name, b"\0"]);
            self.server.expected.evicted(statement.id);
        }
        let max = self.session.worker.config().prepared_statements_max;
        while let Some(evicted) = self.server.prepared.evict(max, request) {
            put_message(out, b'C', &[b"S", &statements::name(evicted), b"\0"]);
            self.server.expected.evicted(evicted);
        }
        add(&self.session.account.counters.server_parses, 1);
        put_message(out, b'P', &[&statement.name, b"\0", &statement.body]);
        true
    }
}
