//! Forwards a client's messages to the server: renames prepared statements, first prepares those that the server
//! connection lacks, and records the responses and session state that each message will cause.

mod dumps;
mod endpoint_marker;
mod inspection;
mod interception;
mod lock_requests;
mod outcome_marker;
mod placement;
mod preamble;
mod prepare;
mod remote_shards;
mod slot_requests;
mod snapshot_imports;
mod statement_names;

use std::rc::Rc;

use bytes::BufMut as _;
use synapsedb_pg::sql::traits::Flags;

pub(super) use self::endpoint_marker::MarkerState;
use self::endpoint_marker::{Plan, prepared_shape, unknown_shape};
pub(super) use self::preamble::PreambleState;
use super::statements::{self, NAME_PREFIX, Statement};
use super::{Session, router_settings};
use crate::config::Endpoint;
use crate::servers::account::add;
use crate::servers::connection::Connection;
use crate::wire::messages::{Failure, HEADER_BYTES, header, put_message, split_text, violation};
use crate::wire::splice::Splice;

/// The names in front of a Bind's values must end within this.
const NAMES_BYTES_MAX: usize = 8 * 1024;
/// The longest COPY FORMAT, Describe or Close message.
const SHORT_BYTES_MAX: usize = 16 * 1024;
/// A statement that is never there: to close it is answered as any Close is.
const NOBODY: &[u8] = b"__synapsedb_nobody";

/// What a text may do that nobody looks at.
pub(super) const ANYTHING: Flags = Flags::MAY_SET
    .with(Flags::MAY_HOLD)
    .with(Flags::MAY_RELEASE)
    .with(Flags::WRITES)
    .with(Flags::UTILITY)
    .with(Flags::CHANNELS);

/// The result of processing client input.
pub(super) struct Output<'a> {
    /// What goes to the server.
    pub(super) onward: &'a [u8],
    /// How many bytes were used up; the rest is the beginning of a message.
    pub(super) used: usize,
    /// The client has said goodbye.
    pub(super) terminated: bool,
}

/// Looks at `data`, the client's bytes from a place where a message begins or goes on.
///
/// # Errors
/// The client breaks the protocol: what it is told before its session ends.
pub(super) fn take<'a>(
    session: &mut Session,
    server: &mut Connection,
    data: &'a [u8],
    out: &'a mut Vec<u8>,
) -> Result<Output<'a>, Failure> {
    let mut up = Forwarder { session, server, data, splice: Splice::new(data, out), at: 0 };
    let mut terminated = false;
    while up.at < data.len() {
        let passed = up.session.inbox.pass(data.len() - up.at);
        if passed > 0 {
            if up.session.scope.drops_input {
                up.splice.drop(up.at, up.at + passed);
                up.session.scope.drops_input = up.session.inbox.is_passing();
            }
            up.at += passed;
            continue;
        }
        if up.session.holds_back(up.server) {
            break;
        }
        let Some((tag, length)) = header(&data[up.at..])? else { break };
        match up.message(tag, length)? {
            Step::Next => {
                up.session.scope.message_done();
                up.session.databases.has_waited = false;
                up.session.shards.message = Default::default();
            }
            Step::More => break,
            Step::Terminate => {
                terminated = true;
                break;
            }
        }
    }
    let used = up.at;
    Ok(Output { onward: up.splice.finish(used), used, terminated })
}

enum Step {
    Next,
    /// The message is not there as far as it must be.
    More,
    Terminate,
}

/// Processes one chunk of client input.
pub(super) struct Forwarder<'a, 'b> {
    pub(super) session: &'b mut Session,
    pub(super) server: &'b mut Connection,
    pub(super) data: &'a [u8],
    pub(super) splice: Splice<'a>,
    pub(super) at: usize,
}

impl<'a> Forwarder<'a, '_> {
    fn message(&mut self, tag: u8, length: usize) -> Result<Step, Failure> {
        if self.session.scope.is_skipping {
            if !matches!(tag, b'S' | b'X') {
                return Ok(self.drop_message(length));
            }
            self.session.scope.is_skipping = false;
        }
        // Only the data of its COPY may come between a wrapped request and the end of the wrapper.
        let is_data = matches!(tag, b'd' | b'c' | b'f');
        if self.session.wrapper.is_active() && !is_data && self.is_busy() {
            return Ok(self.wait());
        }
        if let Some(subscriber) = self.session.entry.subscriber.get()
            && self.session.must_wait(subscriber, self.server, (tag, length), self.body(length))
        {
            return Ok(Step::More);
        }
        let of = self.data.get(self.at + HEADER_BYTES).copied();
        let in_batch = self.session.inbox.is_batch_open();
        let step = self.pass_on(tag, length)?;
        if matches!((tag, &step), (b'P' | b'B' | b'D' | b'C' | b'E' | b'H', Step::Next)) {
            self.session.requests.message(tag, of);
        }
        // A Query without a Sync in front of it is passed over when something there has failed: the Sync must follow.
        let ends = tag == b'S' || matches!(tag, b'Q' | b'F') && !in_batch;
        if ends && matches!(step, Step::Next) {
            self.follow_request();
            self.session.sent_one();
        } else if matches!((tag, &step), (b'Q' | b'F', Step::Next)) {
            // An earlier wait for a probe must not hold back that Sync.
            self.session.pacing.resume();
        }
        Ok(step)
    }

    /// Appends the router's messages that need not wait for the response to the request that has just been passed on.
    fn follow_request(&mut self) {
        let Self { session, server, splice, at, data } = self;
        if session.inbox.is_passing() {
            return;
        }
        let is_wrapped = session.wrapper.has_unsent_end();
        if is_wrapped {
            session.wrapper.put_end(server, splice.output_at(*at));
        }
        if session.sequences.is_pending()
            && (is_wrapped || session.requests.ends_transaction())
            && !session.preamble.precedes_query()
            && server.expected.cycles() == 1
            && *at == data.len()
        {
            let readies = server.expected.readies() + usize::from(is_wrapped);
            session.pipeline_sequence_read(server, readies, splice.output_at(*at));
        }
    }

    fn pass_on(&mut self, tag: u8, length: usize) -> Result<Step, Failure> {
        if let Some(step) = self
            .place_message(tag, length)
            .or_else(|| self.follow_batch_snapshot(tag))
            .or_else(|| self.follow_batch_slots(tag))
            .or_else(|| self.route_message(tag, length))
            .or_else(|| self.wait_for_database(tag, length))
            .or_else(|| self.reach_shards(tag, length))
            .or_else(|| self.precede_message(tag, length))
        {
            return Ok(step);
        }
        match tag {
            b'Q' => Ok(self.query(length)),
            b'P' => self.parse(length),
            b'B' => self.bind(length),
            b'D' | b'C' => self.describe_or_close(tag, length),
            b'E' => Ok(self.execute(length)),
            b'H' => {
                self.session.inbox.set_batch_open(true);
                Ok(self.pass(length))
            }
            b'S' => {
                if !self.mark_sync() {
                    return Ok(self.wait());
                }
                self.session.inbox.set_batch_open(false);
                self.server.expected.sync();
                Ok(self.pass(length))
            }
            b'F' => {
                // A FunctionCall commits like the query that calls the function.
                if let Some(step) = self.intercept_query(Some(b"select"), Flags::CALLS, length) {
                    return Ok(step);
                }
                let plan = self.plan_query(b"select", Flags::CALLS, false);
                if plan == Plan::Wait {
                    return Ok(self.wait());
                }
                self.precede_query(plan, false);
                Ok(self.pass_function_call(length))
            }
            b'c' | b'f' => {
                self.session.marking.copy_ended();
                if self.server.expected.copy_end() {
                    self.session.inbox.set_batch_open(true);
                }
                Ok(self.pass(length))
            }
            b'd' => Ok(self.pass(length)),
            b'X' => Ok(Step::Terminate),
            other => Err(violation(format!("invalid frontend message type {other}"))),
        }
    }

    fn pass_function_call(&mut self, length: usize) -> Step {
        self.fence();
        self.server.expected.query();
        self.session.traits = self.session.traits.with(ANYTHING);
        self.pass(length)
    }

    fn execute(&mut self, length: usize) -> Step {
        let Some(head) = self.body(length.min(NAMES_BYTES_MAX)) else { return Step::More };
        if !self.mark_execute(split_text(head).map_or(head, |(portal, _)| portal)) {
            return self.wait();
        }
        self.session.inbox.set_batch_open(true);
        self.pass(length)
    }

    /// Lets a message go on, as much of it as is there.
    fn pass(&mut self, length: usize) -> Step {
        let whole = HEADER_BYTES + length;
        let here = whole.min(self.data.len() - self.at);
        self.at += here;
        self.session.inbox.set_passing(whole - here);
        Step::Next
    }

    /// The body of a message, when it is there as a whole.
    fn body(&self, length: usize) -> Option<&'a [u8]> {
        let begin = self.at + HEADER_BYTES;
        self.data.get(begin..begin + length)
    }

    /// A statement's text that is longer than what is looked at may do anything.
    fn too_long(&mut self) {
        self.session.sequences.note_unknown();
        self.session.traits = self.session.traits.with(ANYTHING);
    }

    fn query(&mut self, length: usize) -> Step {
        if length > self.session.worker.query_bytes_max() && !self.examines_long_query(length) {
            return self.long_query(length);
        }
        let Some(body) = self.body(length) else { return Step::More };
        let text = body.strip_suffix(b"\0").unwrap_or(body);
        let (seen, before) = (self.session.worker.traits(text), self.session.traits);
        if let Some(step) = self
            .follow_query_snapshot(text, seen, length)
            .or_else(|| self.follow_query_slots(text, length))
            .or_else(|| self.route_query(text, seen, length))
        {
            return step;
        }
        // A hidden COMMIT must not make the transaction look as if it had run a utility statement.
        let is_hidden = self.session.wrapper.is_ending();
        self.session.note_text(text, if is_hidden { Flags::END } else { seen });
        if let Some(sql) = self.session.refusal(|| text, seen) {
            self.replace_query(&sql, length);
            return Step::Next;
        }
        if seen.has(Flags::OWN) && self.own(text, length) {
            return Step::Next;
        }
        self.session.pacing.note_deallocation(statements::may_drop(seen, || text));
        let rewritten =
            self.note_statement(text, seen).or_else(|| self.with_cluster_positions(text));
        let text = rewritten.as_deref().unwrap_or(text);
        let references = self.references(text, seen);
        if references.iter().any(|reference| self.is_premature(reference))
            || !self.plan_preamble(text, seen)
        {
            return self.wait();
        }
        let is_opaque = self.session.reads_differently(seen);
        if let Some(step) = self.intercept_query((!is_opaque).then_some(text), seen, length) {
            return step;
        }
        let plan =
            (!self.resolves_query(seen, before)).then(|| self.plan_query(text, seen, is_opaque));
        if plan == Some(Plan::Wait) {
            return self.wait();
        }
        if !references.is_empty() || rewritten.is_some() {
            let text = self.with_server_names(text, &references);
            self.mark_query(seen, plan);
            self.session.requests.query();
            add(&self.session.account.counters.queries, 1);
            self.replace_query(text, length);
            return Step::Next;
        }
        self.mark_query(seen, plan);
        self.pass_query(length)
    }

    /// Forwards a Query that is too long to be examined.
    fn long_query(&mut self, length: usize) -> Step {
        if let Some(step) = self.route_query(self.received(self.at, length), ANYTHING, length) {
            return step;
        }
        self.too_long();
        if let Some(step) = self.intercept_query(None, ANYTHING, length) {
            return step;
        }
        let head = &self.data[self.at + HEADER_BYTES..];
        let plan = self.plan_query(&head[..head.len().min(length)], ANYTHING, true);
        if plan == Plan::Wait {
            return self.wait();
        }
        self.precede_query(plan, true);
        self.pass_query(length)
    }

    fn pass_query(&mut self, length: usize) -> Step {
        self.fence();
        self.session.requests.query();
        self.session.query_sent(self.server);
        add(&self.session.account.counters.queries, 1);
        self.pass(length)
    }

    /// Records the execution of a query string. Returns the string to execute instead, if any.
    fn note_statement(&mut self, text: &[u8], traits: Flags) -> Option<Vec<u8>> {
        // In the other cases, `lock_requests` and `placement` keep the history.
        if self.session.entry.route.get().to == Endpoint::Write
            && self.session.shards.catalog.is_none()
        {
            self.session.locks.history.note(text, traits);
        }
        let remote = self.session.shards.message.remote.rewritten.clone();
        let rewritten = self
            .session
            .note_sequences(remote.as_deref().unwrap_or(text), traits, self.server)
            .or(remote);
        self.with_own_view(rewritten.as_deref().unwrap_or(text), traits).or(rewritten)
    }

    /// Like [`note_statement`](Self::note_statement) for the current Bind, whose statement has this Parse body.
    fn note_prepared(&mut self, parse: &[u8], traits: Flags, length: usize) -> Option<Vec<u8>> {
        let bind = self.received(self.at, length);
        self.session.custom.guess_names(bind, traits);
        let text = statements::text(parse);
        let mut rewritten = self.note_statement(text, traits);
        let current = rewritten.as_deref().unwrap_or(text);
        let references = self.references(current, traits);
        if !references.is_empty() {
            rewritten = Some(self.with_server_names(current, &references));
        }
        Some([&rewritten?, &parse[text.len()..]].concat())
    }

    fn parse(&mut self, length: usize) -> Result<Step, Failure> {
        self.session.inbox.set_batch_open(true);
        if length > self.session.worker.query_bytes_max() {
            return self.parse_long(length);
        }
        let Some(body) = self.body(length) else { return Ok(Step::More) };
        let Some((name, rest)) = split_text(body) else {
            // The server says what is wrong with it.
            self.server.expected.parse_unnamed();
            return Ok(self.pass(length));
        };
        let text = split_text(rest).map_or(rest, |(text, _)| text);
        add(&self.session.account.counters.parses, 1);
        if name.is_empty() {
            let worker = &self.session.worker;
            let seen = self.session.unnamed.parse(rest, || worker.traits(text));
            self.session.note_text(text, seen);
            if seen.has(Flags::OWN) && self.parse_own_unnamed(text, length) {
                return Ok(Step::Next);
            }
            self.server.takes_unnamed(self.session.unnamed.number());
            self.server.expected.parse_unnamed();
            return Ok(self.pass(length));
        }
        if self.must_wait_for(name) {
            return Ok(self.wait());
        }
        let statement =
            self.session
                .parse_state
                .statement(&self.session.worker.statements, rest, || router_settings::facts(text));
        self.session.note_text(text, statement.traits);
        let whole = HEADER_BYTES + length;
        self.splice.drop(self.at, self.at + whole);
        self.at += whole;
        self.give_name(name, rest, statement);
        Ok(Step::Next)
    }

    /// A statement whose text is too long to be kept: it exists on this server connection only, which the client
    /// keeps from now on.
    fn parse_long(&mut self, length: usize) -> Result<Step, Failure> {
        if self.session.pacing.is_on_reader() {
            // It would keep the session on a reader.
            let max = self.session.worker.query_bytes_max();
            let text = format!(
                "Parse message of {length} bytes exceeds router.query_bytes_max ({max}) on a reader"
            );
            return Err(violation(text));
        }
        self.too_long();
        self.session.unnamed.clear();
        self.server.unnamed = None;
        self.session.hold("a prepared statement longer than router.query_bytes_max");
        self.server.expected.plain();
        Ok(self.pass(length))
    }

    fn bind(&mut self, length: usize) -> Result<Step, Failure> {
        self.session.inbox.set_batch_open(true);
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
            // The server says what is wrong with it.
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
        let Some(statement) = self.session.prepared.get(name).cloned() else {
            if !self.mark_bind(portal, Flags::CALLS, unknown_shape()) {
                return Ok(self.wait());
            }
            self.refuse_our_names(name)?;
            return Ok(self.pass(length));
        };
        let shape = prepared_shape(statement.traits, || statements::text(&statement.body));
        if !self.mark_bind(portal, statement.traits, shape) {
            return Ok(self.wait());
        }
        let drops = statements::may_drop(statement.traits, || statements::text(&statement.body));
        self.session.pacing.note_deallocation(drops);
        let seen = self.note_use(statements::text(&statement.body), statement.traits);
        let own = statement.own.as_ref().and_then(|own| self.session.own_sql(own, self.server));
        let text = || statements::text(&statement.body);
        let refusal = || self.session.refusal(text, statement.traits);
        if let Some(sql) = own.or_else(refusal) {
            self.bind_own(portal, &sql, length, values);
            return Ok(Step::Next);
        }
        if let Some(parse) = self.note_prepared(&statement.body, statement.traits, length) {
            self.bind_other(portal, &parse, length, values);
            return Ok(Step::Next);
        }
        let statement = self.resolve(name, statement);
        self.ensure(&statement);
        self.session.parse_state.note_change(
            &self.session.worker.statements,
            statements::text(&statement.body),
            seen,
        );
        let begin = self.at + HEADER_BYTES;
        let new_length = length - name.len() + statement.name.len();
        self.splice.drop(self.at, begin + values);
        let out = self.splice.output();
        out.put_u8(b'B');
        out.put_u32((new_length + 4) as u32);
        out.put_slice(portal);
        out.put_u8(0);
        out.put_slice(&statement.name);
        out.put_u8(0);
        self.at = begin + values;
        self.session.inbox.set_passing(length - values);
        self.session.prepared.note_used(statement);
        Ok(Step::Next)
    }

    /// Resolves a statement name in the current parse context.
    fn resolve(&mut self, name: &[u8], statement: Rc<Statement>) -> Rc<Statement> {
        let Session { parse_state, worker, prepared, .. } = self.session;
        parse_state.resolve(&worker.statements, prepared, name, statement, self.server)
    }

    /// Records the execution of a prepared statement. Returns its traits, including those of the functions it calls.
    fn note_use(&mut self, text: &[u8], traits: Flags) -> Flags {
        let session = &mut *self.session;
        session.scope.note_text(text, traits);
        session.may_hide_scope |= super::scope_setters::hides_setter(text, traits);
        let seen = traits.with(session.custom.note_calls(&session.worker, text, traits));
        session.traits = session.traits.with(seen);
        session.flow.note_statement(seen);
        seen
    }

    /// Records the execution of the unnamed statement.
    fn note_use_of_unnamed(&mut self, traits: Flags) {
        self.session.traits = self.session.traits.with(traits);
        self.session.flow.note_statement(traits);
        // In most databases no function changes settings.
        let sets = traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY));
        if sets || self.session.custom.may_have_setters(&self.session.worker) {
            let text = self.session.unnamed.text().to_vec();
            let seen = self.note_use(&text, traits);
            self.session.parse_state.note_change(&self.session.worker.statements, &text, seen);
        }
    }

    /// Binds the unnamed statement; the names are so many bytes of the message's body.
    fn bind_unnamed(&mut self, portal: &[u8], length: usize, names: usize) -> Step {
        let traits = self.session.unnamed.traits();
        let (known, shape) = match self.session.unnamed.body().is_empty() {
            // The text of a very long statement is not kept.
            true => (Flags::CALLS, unknown_shape()),
            false => (traits, prepared_shape(traits, || self.session.unnamed.text())),
        };
        if !self.mark_bind(portal, known, shape) {
            return self.wait();
        }
        let drops = statements::may_drop(traits, || self.session.unnamed.text());
        self.session.pacing.note_deallocation(drops);
        // It may have been parsed in an earlier transaction.
        self.note_use_of_unnamed(traits);
        let own = self.session.unnamed.own().cloned();
        let own = own.and_then(|own| self.session.own_sql(&own, self.server));
        let session = &*self.session;
        let refusal = || session.refusal(|| session.unnamed.text(), traits);
        if let Some(sql) = own.or_else(refusal) {
            self.bind_own(portal, &sql, length, names);
            return Step::Next;
        }
        let parse = self.session.unnamed.shared_body();
        if let Some(parse) = self.note_prepared(&parse, traits, length) {
            self.bind_other(portal, &parse, length, names);
            return Step::Next;
        }
        self.ensure_unnamed();
        self.pass(length)
    }

    fn describe_or_close(&mut self, tag: u8, length: usize) -> Result<Step, Failure> {
        self.session.inbox.set_batch_open(true);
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
                    self.session.unnamed.clear();
                    self.server.unnamed = None;
                }
            } else if body.first() == Some(&b'S') {
                self.ensure_unnamed();
            }
            return Ok(self.pass(length));
        };
        if self.must_wait_for(name) {
            return Ok(self.wait());
        }
        let Some(statement) = self.session.prepared.get(name).cloned() else {
            self.refuse_our_names(name)?;
            if closes {
                self.server.expected.plain();
            }
            return Ok(self.pass(length));
        };
        if closes {
            // Others may use it: it stays on the server. If none does, whoever prepares the text again gets a new plan.
            let held_by_name_and_here = Rc::strong_count(&statement) == 2;
            statement.stale.set(statement.stale.get() || held_by_name_and_here);
            self.session.prepared.change(name, None, self.server.expected.request());
            self.server.expected.closed();
            self.replace(tag, length, NOBODY);
            return Ok(Step::Next);
        }
        let statement = self.resolve(name, statement);
        self.ensure(&statement);
        self.replace(tag, length, &statement.name);
        self.session.prepared.note_used(statement);
        Ok(Step::Next)
    }

    /// Puts a Describe or Close of another statement in place of the message.
    fn replace(&mut self, tag: u8, length: usize, name: &[u8]) {
        let whole = HEADER_BYTES + length;
        self.splice.drop(self.at, self.at + whole);
        self.at += whole;
        put_message(self.splice.output(), tag, &[b"S", name, b"\0"]);
    }

    /// A statement of another client's is nobody's business.
    fn refuse_our_names(&self, name: &[u8]) -> Result<(), Failure> {
        if name.starts_with(NAME_PREFIX.as_bytes()) {
            let text = format!("statement names that begin with {NAME_PREFIX} are reserved");
            return Err(violation(text));
        }
        Ok(())
    }
}
