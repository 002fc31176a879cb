//! Plans Parse, Bind, Describe and Close.

use synapsedb_pg::sql::commits::Shape;
use synapsedb_pg::sql::statement::OwnStatement;
use synapsedb_pg::sql::traits::Flags;

use super::message::BindNames;
use super::plan::{Plan, Planner};
use crate::servers::account::add;
use crate::session::commit::endpoint_marker::{prepared_shape, unknown_shape};
use crate::session::statements::shared::NAME_PREFIX;
use crate::session::{split, statements};
use crate::wire::messages::{Failure, put_message, split_text, violation};

/// The longest Describe or Close message.
const SHORT_BYTES_MAX: usize = 16 * 1024;

impl Planner<'_, '_> {
    pub(super) fn parse(&mut self) -> Result<Plan, Failure> {
        self.client.inbox.set_batch_open(true);
        if self.message.length > self.context.worker.query_bytes_max() {
            return self.long_parse();
        }
        let Some(body) = self.message.body() else { return Ok(Plan::AwaitInput) };
        let Some((name, rest)) = split_text(body) else {
            // The server reports the malformed message.
            self.server.expected.parse_unnamed();
            return Ok(Plan::Forward);
        };
        add(&self.context.account.counters.parses, 1);
        self.mode.check_parse(self, rest)?;
        Ok(match name {
            b"" => self.parse_unnamed(rest),
            _ if self.must_wait_for(name) => Plan::Wait,
            _ => self.mode.parse_named(self, name, rest),
        })
    }

    fn parse_unnamed(&mut self, rest: &[u8]) -> Plan {
        let (worker, text) = (&self.context.worker, statements::text(rest));
        let seen = self.statements.unnamed.parse(rest, || worker.traits(text));
        self.note_text(text, seen);
        let stand_in = seen.has(Flags::OWN).then(|| self.own_unnamed(text)).flatten();
        self.server.takes_unnamed(self.statements.unnamed.number());
        self.server.expected.parse_unnamed();
        stand_in.map_or(Plan::Forward, |body| self.replace_with(b'P', &[b"\0", &body]))
    }

    pub(super) fn bind(&mut self) -> Result<Plan, Failure> {
        self.client.inbox.set_batch_open(true);
        match self.message.bind_names()? {
            Some(names) if names.statement.is_empty() => Ok(self.bind_unnamed(names)),
            Some(names) => self.bind_named(names),
            // The server reports the malformed message.
            None if self.message.has_head() => Ok(Plan::Forward),
            None => Ok(Plan::AwaitInput),
        }
    }

    fn bind_named(&mut self, names: BindNames<'_>) -> Result<Plan, Failure> {
        if self.must_wait_for(names.statement) {
            return Ok(Plan::Wait);
        }
        let Some(statement) = self.statements.named.get(names.statement).cloned() else {
            if !self.mark_bind(names.portal, Flags::CALLS, unknown_shape()) {
                return Ok(Plan::Wait);
            }
            return check_unknown_name(names.statement);
        };
        self.admit_statement(&statement)?;
        let (text, traits) = (statements::text(&statement.body), statement.traits);
        if !self.begin_bind(names, text, traits, prepared_shape(traits, || text)) {
            return Ok(Plan::Wait);
        }
        let seen = self.note_use(text, traits);
        if let Some(parse) = self.answer_to_bind(text, statement.own.as_ref()) {
            return Ok(self.bind_other(names, &parse));
        }
        let Some(parse) = self.note_prepared(&statement.body, traits) else {
            return Ok(self.mode.bind_named(self, names, statement, seen));
        };
        self.mode.check_rewritten(self, names.statement, statement);
        Ok(self.bind_other(names, &parse))
    }

    fn bind_unnamed(&mut self, names: BindNames<'_>) -> Plan {
        let unnamed = &self.statements.unnamed;
        let (parse, traits, own) =
            (unnamed.shared_body(), unnamed.traits(), unnamed.own().cloned());
        let text = statements::text(&parse);
        let (known, shape) = match parse.is_empty() {
            // The text of a very long statement is not kept.
            true => (Flags::CALLS, unknown_shape()),
            false => (traits, prepared_shape(traits, || text)),
        };
        if !self.begin_bind(names, text, known, shape) {
            return Plan::Wait;
        }
        // The statement may have been parsed in an earlier transaction.
        self.settings.add_lexical_traits(text, traits);
        self.completion.flow.note_statement(traits);
        let sets = traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY));
        if sets || !self.settings.effects.current().indirect_traits().is_empty() {
            let seen = self.note_use(text, traits);
            self.mode.note_text(self, text, seen);
        }
        let other =
            self.answer_to_bind(text, own.as_ref()).or_else(|| self.note_prepared(&parse, traits));
        if let Some(parse) = other {
            return self.bind_other(names, &parse);
        }
        self.ensure_unnamed();
        Plan::Forward
    }

    /// Inserts what must precede the Bind of a statement. Returns false if the Bind must wait.
    fn begin_bind(
        &mut self,
        names: BindNames<'_>,
        text: &[u8],
        traits: Flags,
        shape: Shape,
    ) -> bool {
        let may_continue = self.mark_bind(names.portal, traits, shape);
        if may_continue {
            self.client.pacing.note_deallocation(statements::may_drop(traits, || text));
        }
        may_continue
    }

    /// The Parse body of the statement that gives the router's own result or error for a Bind, if there is one.
    fn answer_to_bind(&mut self, text: &[u8], own: Option<&OwnStatement>) -> Option<Vec<u8>> {
        let sql = own
            .and_then(|own| self.routing.own_sql(self.context, self.split, own, self.server))
            .or_else(|| split::refusal(self.client, || text, self.settings.effects.current()))?;
        Some([sql.as_bytes(), b"\0\0\0"].concat())
    }

    /// Like [`note_statement`](Self::note_statement) for the current Bind, whose statement has this Parse body.
    fn note_prepared(&mut self, parse: &[u8], traits: Flags) -> Option<Vec<u8>> {
        let (bind, text) = (self.message.received(), statements::text(parse));
        if traits.has(Flags::SETS_UNNAMED)
            && self.settings.custom.note_bound_names(text, traits, parse, bind)
        {
            self.settings.parse_state.note_literal_change();
        }
        if traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY)) {
            self.settings.placeholders.note_bind(self.context, self.server, parse, bind);
        }
        let rewritten = self.note_statement(text, traits);
        let current = rewritten.as_deref().unwrap_or(text);
        let references = self.references(current, traits);
        let rewritten = self.mode.resolve_names(self, current, &references).or(rewritten)?;
        Some([&rewritten, &parse[text.len()..]].concat())
    }

    pub(super) fn describe_or_close(&mut self) -> Result<Plan, Failure> {
        self.client.inbox.set_batch_open(true);
        if self.message.length > SHORT_BYTES_MAX {
            return Err(violation(format!("invalid message length {}", self.message.length)));
        }
        let Some(body) = self.message.body() else { return Ok(Plan::AwaitInput) };
        let closes = self.message.tag == b'C';
        let name = body.strip_prefix(b"S").map(|name| name.strip_suffix(b"\0").unwrap_or(name));
        if name.is_some_and(|name| !name.is_empty() && self.must_wait_for(name)) {
            return Ok(Plan::Wait);
        }
        if let Some(name) = name
            && let Some(statement) = self.statements.named.get(name).cloned()
        {
            if closes {
                return Ok(self.mode.close_named(self, name, &statement));
            }
            self.admit_statement(&statement)?;
            return Ok(self.mode.describe_named(self, name, statement));
        }
        if closes {
            self.server.expected.plain();
        }
        match name {
            // The message concerns a portal.
            None => {}
            Some(b"") if closes => {
                self.statements.unnamed.clear();
                self.server.unnamed = None;
            }
            Some(b"") => match self.mode.describe_unnamed(self) {
                Some(plan) => return Ok(plan),
                None => self.ensure_unnamed(),
            },
            Some(name) => return check_unknown_name(name),
        }
        Ok(Plan::Forward)
    }

    pub(crate) fn note_close(&mut self, name: &[u8]) {
        self.statements.named.change(name, None, self.server.expected.request());
        self.server.expected.closed();
    }

    /// Prepares the client's unnamed statement if the server lacks it.
    fn ensure_unnamed(&mut self) {
        let own = self.statements.unnamed.number();
        // A pinned session can have a statement whose text was too long to be kept.
        if self.statements.unnamed.body().is_empty() && !self.context.keeps_server() {
            // The client has no unnamed statement, and must not execute another client's.
            put_message(&mut self.inserted, b'C', &[b"S\0"]);
            self.server.expected.answer();
            self.server.unnamed = None;
        }
        if self.statements.unnamed.body().is_empty() || self.server.has_unnamed(own) {
            return;
        }
        self.server.takes_unnamed(own);
        let out = &mut self.inserted;
        put_message(out, b'P', &[b"\0", self.statements.unnamed.body()]);
        self.server.expected.injected(None);
    }
}

/// Plans a message that names a statement of which the router has no record.
fn check_unknown_name(name: &[u8]) -> Result<Plan, Failure> {
    if name.starts_with(NAME_PREFIX.as_bytes()) {
        let text = format!("statement names that begin with {NAME_PREFIX} are reserved");
        return Err(violation(text));
    }
    Ok(Plan::Forward)
}
