//! Forwards a client's messages to the server, and records the responses and session state that each will cause.
//! Performs no I/O: it produces the bytes for the server, and the reason why the next message must wait.

mod dumps;
mod extended;
mod hidden;
mod missing_sync;
mod pooled;
mod signals;

use synapsedb_pg::sql::effects::{Effect, Effects};
use synapsedb_pg::sql::traits::Flags;

use super::client::ClientStream;
use super::commit::CommitState;
use super::commit::endpoint_marker::Plan;
use super::completion::Completion;
use super::context::SessionContext;
use super::moves::MoveState;
use super::routing::Routing;
use super::sequence_values::SequenceValues;
use super::settings::{ClientSettings, leftover};
use super::shards::ShardState;
use super::split::{self, SplitRouting};
use super::statements::{self, SessionStatements};
use super::stop_reason::StopReason;
use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::servers::account::add;
use crate::servers::connection::Connection;
use crate::servers::isolation::Leftover;
use crate::wire::messages::{Failure, HEADER_BYTES, header, split_text, violation};
use crate::wire::splice::Splice;

/// The names before a Bind's values must end within this many bytes.
pub(super) const NAMES_BYTES_MAX: usize = 8 * 1024;
/// A statement that never exists. Closing it only produces a CloseComplete.
pub(super) const NOBODY: &[u8] = b"__synapsedb_nobody";

const TOO_LONG: &str = "a statement longer than router.query_bytes_max";

/// The traits of a query string that is not examined.
pub(super) const ANYTHING: Flags = Flags::MAY_SET
    .with(Flags::MAY_HOLD)
    .with(Flags::MAY_RELEASE)
    .with(Flags::WRITES)
    .with(Flags::UTILITY)
    .with(Flags::CHANNELS);

/// The result of processing client input.
pub(crate) struct Output<'a> {
    /// The bytes for the server.
    pub(super) onward: &'a [u8],
    /// The number of bytes consumed; the rest is an incomplete message.
    pub(super) used: usize,
    pub(super) stop: Option<StopReason>,
}

pub(crate) enum Step {
    Next,
    /// More of the message must arrive.
    More,
    Terminate,
}

/// Processes one chunk of client input.
pub(crate) struct Forwarder<'a, 'b> {
    pub(super) context: &'b SessionContext,
    pub(super) client: &'b mut ClientStream,
    pub(super) settings: &'b mut ClientSettings,
    pub(super) statements: &'b mut SessionStatements,
    pub(super) sequences: &'b mut SequenceValues,
    pub(super) routing: &'b mut Routing,
    pub(super) split: &'b mut SplitRouting,
    pub(super) moves: &'b mut MoveState,
    pub(super) shards: &'b mut ShardState,
    pub(super) commit: &'b mut CommitState,
    pub(super) completion: &'b mut Completion,
    pub(super) server: &'b mut Connection,
    pub(super) data: &'a [u8],
    pub(super) splice: Splice<'a>,
    pub(super) at: usize,
    /// The reason why the current message waits, other than for input and earlier responses.
    pub(super) stop: Option<StopReason>,
}

impl<'a> Forwarder<'a, '_> {
    /// Processes the chunk, which may begin or end in the middle of a message.
    ///
    /// # Errors
    /// The client has violated the protocol, which ends its session.
    pub(super) fn take(mut self) -> Result<Output<'a>, Failure> {
        let data = self.data;
        while self.at < data.len() {
            let passed = self.client.inbox.pass(data.len() - self.at);
            if passed > 0 {
                if self.commit.scope.drops_chunk(self.client.inbox.is_passing()) {
                    self.splice.drop(self.at, self.at + passed);
                }
                self.at += passed;
                continue;
            }
            if self.client.holds_back(self.commit, self.server) {
                break;
            }
            let Some((tag, length)) = header(&data[self.at..])? else { break };
            match self.message(tag, length)? {
                Step::Next => {
                    self.commit.scope.message_done();
                    self.completion.databases.message_done();
                    self.shards.reset_message();
                }
                Step::More => break,
                Step::Terminate => {
                    self.stop = Some(StopReason::ClientLost(EndedBy::Client));
                    break;
                }
            }
        }
        let used = self.at;
        Ok(Output { onward: self.splice.finish(used), used, stop: self.stop })
    }

    fn message(&mut self, tag: u8, length: usize) -> Result<Step, Failure> {
        if self.commit.scope.skips(tag) {
            return Ok(self.drop_message(length));
        }
        // Only the data of its COPY may come between a wrapped request and the end of the wrapper.
        let is_data = matches!(tag, b'd' | b'c' | b'f');
        if self.commit.wrapper.is_active() && !is_data && self.is_busy() {
            return Ok(self.wait());
        }
        if self.waits_for_channels() {
            return Ok(self.wait());
        }
        let of = self.data.get(self.at + HEADER_BYTES).copied();
        let in_batch = self.client.inbox.is_batch_open();
        let end = matches!(tag, b'Q' | b'F' | b'S').then(|| self.before_request_end());
        let step = self.pass_on(tag, length)?;
        if let (Some(end), Step::Next) = (end, &step) {
            self.note_request_end(tag, length, end);
        }
        if matches!((tag, &step), (b'P' | b'B' | b'D' | b'C' | b'E' | b'H', Step::Next)) {
            self.commit.requests.message(tag, of);
        }
        // A Query with no Sync before it is skipped after an earlier error, so the Sync must follow.
        let ends = tag == b'S' || matches!(tag, b'Q' | b'F') && !in_batch;
        if ends && matches!(step, Step::Next) {
            self.follow_request();
            // After an error in an earlier batch, a Query gets no response before the next Sync.
            if (self.server.is_bracketed || self.commit.confirmation.may_be_due())
                && (tag == b'S' || self.server.expected.cycles() == 1)
            {
                self.client.pacing.pause_after_request();
            }
            self.settings.effects.expire_validation();
            self.client.request_sent(self.context);
        } else if matches!((tag, &step), (b'Q' | b'F', Step::Next)) {
            // An earlier wait for a probe must not hold back that Sync.
            self.client.pacing.resume();
        }
        Ok(step)
    }

    /// Appends the router's messages that need not wait for the response to the request that has just been passed on.
    fn follow_request(&mut self) {
        let Self { server, splice, at, data, .. } = self;
        if self.client.inbox.is_passing() {
            return;
        }
        let has_end = self.commit.wrapper.has_unsent_end();
        if has_end {
            self.commit.wrapper.put_end(server, splice.output_at(*at));
        }
        let is_wrapped = has_end && !self.commit.wrapper.withholds_commit();
        if self.sequences.is_pending()
            && !server.is_bracketed
            && !self.commit.confirmation.may_be_due()
            && (is_wrapped || self.commit.requests.ends_transaction())
            && !self.statements.preamble.precedes_query()
            && server.expected.cycles() == 1
            && *at == data.len()
        {
            let readies = server.expected.readies() + usize::from(is_wrapped);
            self.sequences.pipeline_read(
                self.context,
                self.settings,
                server,
                readies,
                splice.output_at(*at),
            );
        }
    }

    /// Does what must precede a message. Returns a step if the message must wait, or has been handled.
    fn prepare_for(&mut self, tag: u8, length: usize) -> Option<Step> {
        let is_pooled = !self.context.has_own_backend();
        // The server ignores everything after a failed plan, and another client's parameters rule out this connection.
        self.skip_failed_query(tag, length)
            .or_else(|| is_pooled.then(|| self.avoid_placeholders(tag))?)
            // The remaining decisions depend on the statement's effects.
            .or_else(|| self.find_effects(tag, length))
            // The node is chosen by shard, imported snapshot, replication slot and advisory lock, in this order.
            .or_else(|| self.place_message(tag, length))
            .or_else(|| self.follow_batch_snapshot(tag))
            .or_else(|| self.follow_batch_slots(tag))
            .or_else(|| self.route_message(tag, length))
            // That node needs the database, the prepared statement and the rows of other nodes.
            .or_else(|| self.wait_for_database(tag, length))
            .or_else(|| is_pooled.then(|| self.revalidate(tag, length))?)
            .or_else(|| self.reach_shards(tag, length))
            // Hidden statements come last, because the message must follow them at once.
            .or_else(|| self.precede_message(tag, length))
    }

    fn pass_on(&mut self, tag: u8, length: usize) -> Result<Step, Failure> {
        if let Some(step) = self.prepare_for(tag, length) {
            return Ok(step);
        }
        match tag {
            b'Q' => Ok(self.query(length)),
            b'P' => self.parse(length),
            b'B' => self.bind(length),
            b'D' | b'C' => self.describe_or_close(tag, length),
            b'E' => Ok(self.execute(length)),
            b'H' => {
                self.client.inbox.set_batch_open(true);
                Ok(self.pass(length))
            }
            b'S' => {
                if !self.mark_sync() {
                    return Ok(self.wait());
                }
                self.client.inbox.set_batch_open(false);
                self.server.expected.sync();
                Ok(self.pass(length))
            }
            b'F' => {
                // A FunctionCall commits like the query that calls the function.
                if let Some(step) = self.intercept_query(Some(b"select"), Flags::CALLS, length) {
                    return Ok(step);
                }
                if let Some(step) = self.refuse_without_sync(length) {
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
                self.commit.marking.copy_ended();
                if self.server.expected.copy_end() {
                    self.client.inbox.set_batch_open(true);
                }
                Ok(self.pass(length))
            }
            b'd' => Ok(self.pass(length)),
            b'X' => Ok(Step::Terminate),
            other => Err(violation(format!("invalid frontend message type {other}"))),
        }
    }

    pub(super) fn pass_function_call(&mut self, length: usize) -> Step {
        self.fence();
        self.server.expected.query();
        self.note_effects(b"");
        self.completion.note_function_call(self.context, self.settings, &mut self.client.pacing);
        self.server.usage.note(Leftover::Resettable);
        self.settings.add_traits(ANYTHING);
        self.pass(length)
    }

    fn execute(&mut self, length: usize) -> Step {
        let Some(head) = self.body(length.min(NAMES_BYTES_MAX)) else { return Step::More };
        if !self.mark_execute(split_text(head).map_or(head, |(portal, _)| portal)) {
            return self.wait();
        }
        self.client.inbox.set_batch_open(true);
        self.pass(length)
    }

    /// Forwards the received part of the current message.
    pub(super) fn pass(&mut self, length: usize) -> Step {
        let whole = HEADER_BYTES + length;
        let here = whole.min(self.data.len() - self.at);
        self.at += here;
        self.client.inbox.set_passing(whole - here);
        Step::Next
    }

    /// The body of the current message, if it is complete.
    pub(super) fn body(&self, length: usize) -> Option<&'a [u8]> {
        let begin = self.at + HEADER_BYTES;
        self.data.get(begin..begin + length)
    }

    /// A statement that is too long to be examined may do anything.
    fn too_long(&mut self) {
        self.note_effects(b"");
        match self.context.has_own_backend() {
            true => self.settings.proof.refute(self.context, TOO_LONG),
            false => self.sequences.note_effects(&Effects::unknown()),
        }
        self.note_unreadable();
    }

    /// Records a statement whose text the router cannot interpret.
    fn note_unreadable(&mut self) {
        self.settings.custom.note_unreadable();
        leftover::note_effects(self.server, &Effects::unknown());
        self.settings.add_traits(ANYTHING);
    }

    fn query(&mut self, length: usize) -> Step {
        if length > self.context.worker.query_bytes_max() && !self.examines_long_query(length) {
            return self.long_query(length);
        }
        let Some(body) = self.body(length) else { return Step::More };
        let text = body.strip_suffix(b"\0").unwrap_or(body);
        let (seen, before) = (self.settings.effects.current().traits, self.settings.traits());
        if let Some(step) = self
            .follow_query_snapshot(text, seen, length)
            .or_else(|| self.follow_query_slots(text, length))
            .or_else(|| self.route_query(text, seen, length))
        {
            return step;
        }
        // A hidden COMMIT must not make the transaction look as if it had run a utility statement.
        let is_hidden = self.commit.wrapper.is_ending();
        self.note_text(text, if is_hidden { Flags::END } else { seen });
        if let Some(sql) = split::refusal(self.client, || text, self.settings.effects.current()) {
            self.replace_query(&sql, length);
            return Step::Next;
        }
        if seen.has(Flags::OWN) && self.own(text, length) {
            return Step::Next;
        }
        self.client.pacing.note_deallocation(statements::may_drop(seen, || text));
        let rewritten =
            self.note_statement(text, seen).or_else(|| self.with_cluster_positions(text));
        let rewritten =
            self.with_inline_discard(rewritten.as_deref().unwrap_or(text), seen).or(rewritten);
        let text = rewritten.as_deref().unwrap_or(text);
        let references = self.references(text, seen);
        if references.iter().any(|reference| self.is_premature(reference))
            || !self.plan_preamble(text, seen)
        {
            return self.wait();
        }
        let is_opaque = self.settings.reads_differently(seen);
        if let Some(step) = self.intercept_query((!is_opaque).then_some(text), seen, length) {
            return step;
        }
        let plan =
            (!self.resolves_query(seen, before)).then(|| self.plan_query(text, seen, is_opaque));
        if plan == Some(Plan::Wait) || plan.is_none() && !self.await_hidden_changes() {
            return self.wait();
        }
        if plan == Some(Plan::Bracket)
            && !is_opaque
            && let Some(step) = self.separate_commit(text, seen, length)
        {
            return step;
        }
        let prefix = match self.prefix_without_sync(text, seen, plan, length) {
            Ok(prefix) => prefix,
            Err(step) => return step,
        };
        if !references.is_empty() || rewritten.is_some() || !prefix.is_empty() {
            let text = [prefix, self.with_server_names(text, &references)].concat();
            self.mark_query(seen, plan);
            self.commit.requests.query();
            add(&self.context.account.counters.queries, 1);
            self.replace_query(text, length);
            return Step::Next;
        }
        self.mark_query(seen, plan);
        self.pass_query(length)
    }

    /// Forwards a Query that is too long to be examined.
    fn long_query(&mut self, length: usize) -> Step {
        let head = self.received(self.at, length);
        let discards_inside = self.discards_inside_unexamined(head);
        if discards_inside && head.len() < self.context.worker.query_bytes_max() {
            return Step::More;
        }
        if let Some(step) = self.route_query(head, ANYTHING, length) {
            return step;
        }
        self.too_long();
        if let Some(step) = self.intercept_query(None, ANYTHING, length) {
            return step;
        }
        if let Some(step) = self.refuse_without_sync(length) {
            return step;
        }
        let plan = self.plan_query(head, ANYTHING, true);
        if plan == Plan::Wait || !self.discard_before_unexamined(b'Q', head) {
            return self.wait();
        }
        self.precede_query(plan, true);
        if discards_inside {
            self.discard_inside_unexamined(head, length);
        }
        self.completion.note_unexamined(self.context, self.settings, &mut self.client.pacing);
        self.pass_query(length)
    }

    fn pass_query(&mut self, length: usize) -> Step {
        self.fence();
        self.commit.requests.query();
        self.statements.query_sent(self.client, self.commit, self.server);
        add(&self.context.account.counters.queries, 1);
        self.pass(length)
    }

    /// Records the effects of the current statement, which is about to run.
    fn note_effects(&mut self, text: &[u8]) {
        let ClientSettings { effects, custom, placeholders, parse_state, .. } = self.settings;
        if self.context.baseline.dedicated.is_none() {
            effects.note_execution(text);
            self.sequences.note_effects(&effects.current().effects);
        }
        let current = effects.current();
        if !self.commit.wrapper.is_ending() {
            leftover::note_statement(self.server, text, current);
        }
        placeholders.note_statement(self.context, self.server, (text, current));
        custom.note_execution(text);
        if !current.effects.is_trivial() {
            if current.effects.has(&[Effect::SetsParsing]) {
                parse_state.note_unknown_change();
            }
            if current.effects.has(&[Effect::SetsLiterals]) {
                parse_state.note_literal_change();
            }
            if !current.is_provisional {
                custom.note_code(self.context, &current.effects);
            }
            custom.note_effects(&current.effects);
            self.commit.note_effects(&current.effects);
        }
        if self.context.has_own_backend() {
            self.note_in_proof(text);
        }
    }

    /// Records the execution of a query string. Returns the string to execute instead, if any.
    fn note_statement(&mut self, text: &[u8], traits: Flags) -> Option<Vec<u8>> {
        self.note_effects(text);
        self.completion.note_statement(self.context, self.settings, &mut self.client.pacing, text);
        self.note_deferred_triggers(text, traits);
        // In the other cases, `lock_requests` and `placement` keep the history.
        if self.context.route().to == Endpoint::Write && !self.shards.is_distributed() {
            self.moves.history.note(text, traits);
        }
        let remote = self.shards.lock_result().or_else(|| self.shards.rewritten());
        self.note_written_table(remote.as_deref().unwrap_or(text), traits);
        let rewritten = self
            .sequences
            .rewrite(
                self.context,
                self.settings,
                remote.as_deref().unwrap_or(text),
                traits,
                self.server,
            )
            .or(remote);
        let current = rewritten.as_deref().unwrap_or(text);
        let rewritten = self.with_server_process_ids(current, traits).or(rewritten);
        self.with_own_view(rewritten.as_deref().unwrap_or(text), traits).or(rewritten)
    }

    /// Records the execution of a prepared statement. Returns its traits, including those of the functions it calls.
    pub(super) fn note_use(&mut self, text: &[u8], traits: Flags) -> Flags {
        self.commit.note_statement(text, traits);
        self.settings.custom.note_statement(text, traits);
        let seen = traits.with(self.settings.effects.current().indirect_traits());
        if seen.has(Flags::MAY_SET.with(Flags::MAY_HOLD)) {
            self.settings.unsaved.note_statement(text, &self.settings.effects.current().effects);
        }
        if seen.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY)) {
            self.server.usage.note_changed_settings();
        }
        if seen.has(Flags::CREATES) && self.settings.traits().has(Flags::SETS_LOCALLY) {
            // The search path may start with pg_temp.
            self.settings.add_traits(Flags::MAY_HOLD);
        }
        self.commit.note_settings(text, seen);
        self.settings.add_lexical_traits(text, traits);
        self.settings.add_traits(self.settings.effects.current().indirect_traits());
        self.completion.flow.note_statement(seen);
        seen
    }

    /// Stops relaying before the current message.
    pub(super) fn stop_for(&mut self, reason: StopReason) -> Step {
        self.stop = Some(reason);
        Step::More
    }

    /// Whether earlier requests are in progress.
    pub(super) fn is_busy(&self) -> bool {
        self.server.expected.cycles() > 0 && !self.server.expected.is_copying()
    }

    /// Makes the current message wait for the responses to all earlier requests.
    pub(super) fn wait(&mut self) -> Step {
        self.client.pacing.pause();
        Step::More
    }

    /// The part of the body of the message at `at` that has arrived.
    pub(super) fn received(&self, at: usize, length: usize) -> &'a [u8] {
        let body = &self.data[at + HEADER_BYTES..];
        &body[..body.len().min(length)]
    }

    /// Records the text of a forwarded statement.
    pub(super) fn note_text(&mut self, text: &[u8], seen: Flags) {
        self.commit.note_constants(text, seen);
        let seen = self.note_use(text, seen);
        self.settings.parse_state.note_change(&self.context.worker.statements, text, seen);
        let may_repeat = self.context.route().to == Endpoint::Read;
        // A request classified as a read calls nothing that a rollback would not undo.
        if may_repeat && !self.client.pacing.is_guess() && seen.has(Flags::CALLS) {
            self.client.retry.forbid();
        }
        if self.settings.reads_differently(seen) {
            self.note_unreadable();
            if self.context.has_own_backend() {
                self.settings.proof.refute(self.context, "standard_conforming_strings = off");
            }
            self.client.retry.forbid();
        }
        if seen.has(Flags::CHANNELS) {
            self.shards.note_channels(self.context, text);
        }
    }
}
