//! Forwards Parse, Bind, Describe and Close.

use synapsedb_pg::sql::traits::Flags;

use super::{Forwarder, NAMES_BYTES_MAX, Step};
use crate::servers::account::add;
use crate::session::commit::endpoint_marker::{prepared_shape, unknown_shape};
use crate::session::{split, statements};
use crate::wire::messages::{Failure, HEADER_BYTES, split_text, violation};

/// The longest Describe or Close message.
const SHORT_BYTES_MAX: usize = 16 * 1024;

impl Forwarder<'_, '_> {
    /// Like [`note_statement`](Self::note_statement) for the current Bind, whose statement has this Parse body.
    fn note_prepared(&mut self, parse: &[u8], traits: Flags, length: usize) -> Option<Vec<u8>> {
        let bind = self.received(self.at, length);
        let text = statements::text(parse);
        if traits.has(Flags::SETS_UNNAMED)
            && self.settings.custom.note_bound_names(text, traits, parse, bind)
        {
            self.settings.parse_state.note_literal_change();
        }
        if traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY)) {
            self.settings.placeholders.note_bind(self.context, self.server, parse, bind);
        }
        let mut rewritten = self.note_statement(text, traits);
        let current = rewritten.as_deref().unwrap_or(text);
        let references = self.references(current, traits);
        if self.context.has_own_backend() {
            self.note_references(&references);
        } else if !references.is_empty() {
            rewritten = Some(self.with_server_names(current, &references));
        }
        Some([&rewritten?, &parse[text.len()..]].concat())
    }

    pub(super) fn parse(&mut self, length: usize) -> Result<Step, Failure> {
        self.client.inbox.set_batch_open(true);
        if length > self.context.worker.query_bytes_max() {
            return self.parse_long(length);
        }
        let Some(body) = self.body(length) else { return Ok(Step::More) };
        let Some((name, rest)) = split_text(body) else {
            // The server reports the malformed message.
            self.server.expected.parse_unnamed();
            return Ok(self.pass(length));
        };
        let text = split_text(rest).map_or(rest, |(text, _)| text);
        add(&self.context.account.counters.parses, 1);
        if self.context.has_own_backend() {
            self.admit_declared_types(rest)?;
        }
        if name.is_empty() {
            let worker = &self.context.worker;
            let seen = self.statements.unnamed.parse(rest, || worker.traits(text));
            self.note_text(text, seen);
            if seen.has(Flags::OWN) && self.parse_own_unnamed(text, length) {
                return Ok(Step::Next);
            }
            self.server.takes_unnamed(self.statements.unnamed.number());
            self.server.expected.parse_unnamed();
            return Ok(self.pass(length));
        }
        if self.must_wait_for(name) {
            return Ok(self.wait());
        }
        Ok(match self.context.has_own_backend() {
            true => self.pass_parse(name, rest, length),
            false => self.parse_pooled(name, rest, length),
        })
    }

    /// Forwards the Parse of a statement whose text is too long to be kept. The statement exists only on this server
    /// connection, so the client keeps the connection from now on.
    fn parse_long(&mut self, length: usize) -> Result<Step, Failure> {
        if self.client.pacing.is_on_reader() {
            // Such a statement would keep the session on a reader.
            let max = self.context.worker.query_bytes_max();
            let text = format!(
                "Parse message of {length} bytes exceeds router.query_bytes_max ({max}) on a reader"
            );
            return Err(violation(text));
        }
        let Some(first) = self.received(self.at, length).first() else { return Ok(Step::More) };
        if *first != 0 {
            // The statement has the client's own name on the server.
            self.settings.custom.note_unlisted();
        }
        self.too_long();
        self.discard_before_unexamined(b'P', b"");
        self.completion.note_unexamined(self.context, self.settings, &mut self.client.pacing);
        self.statements.unnamed.clear();
        self.server.unnamed = None;
        if !self.context.has_own_backend() {
            self.context.pin("a prepared statement longer than router.query_bytes_max");
        }
        self.server.expected.plain();
        Ok(self.pass(length))
    }

    pub(super) fn bind(&mut self, length: usize) -> Result<Step, Failure> {
        self.client.inbox.set_batch_open(true);
        let begin = self.at + HEADER_BYTES;
        let there = &self.data[begin..self.data.len().min(begin + length.min(NAMES_BYTES_MAX))];
        let names = split_text(there)
            .and_then(|(portal, rest)| split_text(rest).map(|(name, rest)| (portal, name, rest)));
        let Some((portal, name, rest)) = names else {
            if there.len() < length.min(NAMES_BYTES_MAX) {
                return Ok(Step::More);
            }
            if length > NAMES_BYTES_MAX {
                let text = format!("names in Bind message exceed {NAMES_BYTES_MAX} bytes");
                return Err(violation(text));
            }
            // The server reports the malformed message.
            return Ok(self.pass(length));
        };
        if name.is_empty() {
            return Ok(self.bind_unnamed(portal, length, there.len() - rest.len()));
        }
        self.bind_named(portal, name, length, there.len() - rest.len())
    }

    /// Binds a named statement; the values start at this offset in the message's body.
    fn bind_named(
        &mut self,
        portal: &[u8],
        name: &[u8],
        length: usize,
        values: usize,
    ) -> Result<Step, Failure> {
        if self.must_wait_for(name) {
            return Ok(self.wait());
        }
        let Some(statement) = self.statements.named.get(name).cloned() else {
            if !self.mark_bind(portal, Flags::CALLS, unknown_shape()) {
                return Ok(self.wait());
            }
            self.refuse_our_names(name)?;
            return Ok(self.pass(length));
        };
        self.admit_statement(&statement)?;
        let shape = prepared_shape(statement.traits, || statements::text(&statement.body));
        if !self.mark_bind(portal, statement.traits, shape) {
            return Ok(self.wait());
        }
        let drops = statements::may_drop(statement.traits, || statements::text(&statement.body));
        self.client.pacing.note_deallocation(drops);
        let seen = self.note_use(statements::text(&statement.body), statement.traits);
        let own = statement
            .own
            .as_ref()
            .and_then(|own| self.routing.own_sql(self.context, self.split, own, self.server));
        let text = || statements::text(&statement.body);
        let refusal = || split::refusal(self.client, text, self.settings.effects.current());
        if let Some(sql) = own.or_else(refusal) {
            self.bind_own(portal, &sql, length, values);
            return Ok(Step::Next);
        }
        if let Some(parse) = self.note_prepared(&statement.body, statement.traits, length) {
            if !self.context.has_own_backend() {
                self.revalidate_rewritten(name, statement);
            }
            self.bind_other(portal, &parse, length, values);
            return Ok(Step::Next);
        }
        Ok(match self.context.has_own_backend() {
            true => self.pass(length),
            false => self.bind_pooled((portal, name), (statement, seen), length, values),
        })
    }

    /// Records the execution of the unnamed statement.
    fn note_use_of_unnamed(&mut self, traits: Flags) {
        self.settings.add_lexical_traits(self.statements.unnamed.text(), traits);
        self.completion.flow.note_statement(traits);
        let sets = traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY));
        if sets || !self.settings.effects.current().indirect_traits().is_empty() {
            let text = self.statements.unnamed.text().to_vec();
            let seen = self.note_use(&text, traits);
            self.settings.parse_state.note_change(&self.context.worker.statements, &text, seen);
        }
    }

    /// Binds the unnamed statement; the names take the first `names` bytes of the body.
    fn bind_unnamed(&mut self, portal: &[u8], length: usize, names: usize) -> Step {
        let traits = self.statements.unnamed.traits();
        let (known, shape) = match self.statements.unnamed.body().is_empty() {
            // The text of a very long statement is not kept.
            true => (Flags::CALLS, unknown_shape()),
            false => (traits, prepared_shape(traits, || self.statements.unnamed.text())),
        };
        if !self.mark_bind(portal, known, shape) {
            return self.wait();
        }
        let drops = statements::may_drop(traits, || self.statements.unnamed.text());
        self.client.pacing.note_deallocation(drops);
        // The unnamed statement may have been parsed in an earlier transaction.
        self.note_use_of_unnamed(traits);
        let own = self.statements.unnamed.own().cloned();
        let own =
            own.and_then(|own| self.routing.own_sql(self.context, self.split, &own, self.server));
        let refusal = || {
            split::refusal(
                self.client,
                || self.statements.unnamed.text(),
                self.settings.effects.current(),
            )
        };
        if let Some(sql) = own.or_else(refusal) {
            self.bind_own(portal, &sql, length, names);
            return Step::Next;
        }
        let parse = self.statements.unnamed.shared_body();
        if let Some(parse) = self.note_prepared(&parse, traits, length) {
            self.bind_other(portal, &parse, length, names);
            return Step::Next;
        }
        self.ensure_unnamed();
        self.pass(length)
    }

    pub(super) fn describe_or_close(&mut self, tag: u8, length: usize) -> Result<Step, Failure> {
        self.client.inbox.set_batch_open(true);
        if length > SHORT_BYTES_MAX {
            return Err(violation(format!("invalid message length {length}")));
        }
        let Some(body) = self.body(length) else { return Ok(Step::More) };
        let closes = tag == b'C';
        let name = body.strip_prefix(b"S").map(|name| name.strip_suffix(b"\0").unwrap_or(name));
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            if closes {
                self.server.expected.plain();
                if body.first() == Some(&b'S') {
                    self.statements.unnamed.clear();
                    self.server.unnamed = None;
                }
            } else if body.first() == Some(&b'S') {
                let (parse, traits) =
                    (self.statements.unnamed.shared_body(), self.statements.unnamed.traits());
                if let Some(step) = self.describe_execute(&parse, traits, length) {
                    return Ok(step);
                }
                self.ensure_unnamed();
            }
            return Ok(self.pass(length));
        };
        if self.must_wait_for(name) {
            return Ok(self.wait());
        }
        let Some(statement) = self.statements.named.get(name).cloned() else {
            self.refuse_our_names(name)?;
            if closes {
                self.server.expected.plain();
            }
            return Ok(self.pass(length));
        };
        Ok(match (self.context.has_own_backend(), closes) {
            (true, true) => {
                self.note_close(name);
                self.pass(length)
            }
            (true, false) => self.admit_statement(&statement).map(|()| self.pass(length))?,
            (false, true) => self.close_pooled(name, &statement, length),
            (false, false) => self.describe_pooled(name, statement, length),
        })
    }

    pub(super) fn note_close(&mut self, name: &[u8]) {
        self.statements.named.change(name, None, self.server.expected.request());
        self.server.expected.closed();
    }
}
