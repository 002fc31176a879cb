//! Records what a forwarded message will cause: session state, responses, and the end of a request.

use synapsedb_pg::sql::traits::Flags;

use super::plan::Planner;
use super::unexamined::ANYTHING;
use crate::config::Endpoint;
use crate::servers::account::add;
use crate::session::commit::commit_points::RequestEnd;
use crate::session::settings::ClientSettings;

/// The state of the session before a message is planned.
#[derive(Clone, Copy)]
pub(super) struct BeforeMessage {
    in_batch: bool,
    /// Present if the message can end a request.
    end: Option<RequestEnd>,
}

impl Planner<'_, '_> {
    /// Records a query string that the server is about to parse.
    pub(crate) fn note_text(&mut self, text: &[u8], seen: Flags) {
        self.commit.note_constants(text, seen);
        let seen = self.note_use(text, seen);
        let may_repeat = self.context.route().to == Endpoint::Read;
        // A request classified as a read calls nothing that a rollback would not undo.
        if may_repeat && !self.client.pacing.is_guess() && seen.has(Flags::CALLS) {
            self.client.retry.forbid();
        }
        if self.settings.reads_differently(seen) {
            self.note_unreadable("standard_conforming_strings = off");
            self.client.retry.forbid();
        }
        self.modules().into_iter().for_each(|module| module.note_text(self, text, seen));
    }

    /// Records the use of a statement. Returns its traits, including those of the functions that it calls.
    pub(crate) fn note_use(&mut self, text: &[u8], traits: Flags) -> Flags {
        self.commit.note_statement(text, traits);
        self.settings.custom.note_statement(text, traits);
        let indirect = self.settings.effects.current().indirect_traits();
        let seen = traits.with(indirect);
        if seen.has(Flags::MAY_SET.with(Flags::MAY_HOLD)) {
            self.settings.unsaved.note_statement(text, &self.settings.effects.current().effects);
        }
        if seen.has(Flags::CREATES) && self.settings.traits().has(Flags::SETS_LOCALLY) {
            // The search path may start with pg_temp.
            self.settings.add_traits(Flags::MAY_HOLD);
        }
        self.commit.note_settings(text, seen);
        self.settings.add_lexical_traits(text, traits);
        self.settings.add_traits(indirect);
        self.completion.flow.note_statement(seen);
        self.mode.note_use(self, seen);
        seen
    }

    /// Records the execution of a query string. Returns the string to execute instead, if any.
    pub(super) fn note_statement(&mut self, text: &[u8], traits: Flags) -> Option<Vec<u8>> {
        self.note_effects(text);
        self.completion.note_statement(self.context, self.settings, &mut self.client.pacing, text);
        self.note_history(text, traits);
        let rewritten = self.rewritten_by_modules(text, traits);
        let current = rewritten.as_deref().unwrap_or(text);
        self.note_written_table(current, traits);
        self.with_server_process_ids(current, traits).or(rewritten)
    }

    /// Records the effects of the current statement, which is about to run.
    pub(super) fn note_effects(&mut self, text: &[u8]) {
        let ClientSettings { effects, custom, placeholders, .. } = self.settings;
        let current = effects.current();
        placeholders.note_statement(self.context, self.server, (text, current));
        custom.note_execution(text);
        if !current.effects.is_trivial() {
            if !current.is_provisional {
                custom.note_code(self.context, &current.effects);
            }
            custom.note_effects(&current.effects);
            self.commit.note_effects(&current.effects);
        }
        self.mode.note_execution(self, text);
    }

    /// Records a statement whose text the router cannot interpret.
    pub(super) fn note_unreadable(&mut self, why: &'static str) {
        self.settings.custom.note_unreadable();
        self.settings.add_traits(ANYTHING);
        self.mode.note_unreadable(self, why);
    }

    pub(super) fn count_query(&mut self) {
        self.commit.requests.query();
        add(&self.context.account.counters.queries, 1);
    }

    /// Called immediately before a Query is sent.
    pub(super) fn note_query_sent(&mut self) {
        self.fence();
        self.statements.query_sent(self.client, self.commit, self.server);
    }

    /// Called immediately before a FunctionCall is sent.
    pub(super) fn note_function_call(&mut self) {
        self.fence();
        self.server.expected.query();
        self.note_effects(b"");
        self.completion.note_function_call(self.context, self.settings, &mut self.client.pacing);
        self.settings.add_traits(ANYTHING);
    }

    pub(super) fn before_message(&self) -> BeforeMessage {
        let may_end = matches!(self.message.tag, b'Q' | b'F' | b'S');
        let end = may_end.then(|| self.before_request_end());
        BeforeMessage { in_batch: self.client.inbox.is_batch_open(), end }
    }

    /// Records that the plan of the current message has been executed.
    pub(super) fn note_forwarded(&mut self, before: BeforeMessage) {
        let tag = self.message.tag;
        let Some(end) = before.end else {
            if matches!(tag, b'P' | b'B' | b'D' | b'C' | b'E' | b'H') {
                self.commit.requests.message(tag, self.message.received().first().copied());
            }
            return;
        };
        self.note_request_end(end);
        if tag != b'S' && before.in_batch {
            // After an earlier error the server skips the Query, so a wait for a probe must not hold back the Sync.
            return self.client.pacing.resume();
        }
        self.follow_request();
        // After an error in an earlier batch, a Query gets no response before the next Sync.
        if (self.server.is_bracketed || self.commit.confirmation.may_be_due())
            && (tag == b'S' || self.server.expected.cycles() == 1)
        {
            self.client.pacing.pause_after_request();
        }
        self.settings.effects.expire_validation();
        self.client.request_sent(self.context);
    }

    /// Appends the router's messages that need not wait for the response to the request that has just been passed on.
    fn follow_request(&mut self) {
        if self.client.inbox.is_passing() {
            return;
        }
        let has_end = self.commit.wrapper.has_unsent_end();
        self.commit.wrapper.put_end(self.server, &mut self.inserted);
        self.mode.follow_request(self, has_end && !self.commit.wrapper.withholds_commit());
    }

    pub(super) fn message_done(&mut self) {
        self.commit.scope.message_done();
        self.completion.databases.message_done();
        self.modules().into_iter().for_each(|module| module.message_done(self));
    }
}
