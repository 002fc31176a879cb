//! Forwards a server's messages to the client, hides the responses to the router's own messages, and tracks the session
//! state.

use bytes::{BufMut as _, Bytes};
use synapsedb_pg::sql::parse_settings::LITERALS;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::wire::backend;

use super::backend::type_oids::{self, PARAMETER_DESCRIPTION, ROW_DESCRIPTION};
use super::client::ClientStream;
use super::commit::hidden_changes::HiddenChanges;
use super::commit::outcome_marker::WROTE;
use super::commit::{CommitState, unknown_gid};
use super::completion::{Completion, CycleEnd};
use super::context::SessionContext;
use super::listen;
use super::moves::MoveState;
use super::pooling::revalidation;
use super::pooling::sequence_values::SequenceValues;
use super::routing::Routing;
use super::settings::ClientSettings;
use super::shards::{self, ShardState};
use super::split::SplitRouting;
use super::statements::{SessionStatements, description};
use crate::servers::account::add;
use crate::servers::connection::Connection;
use crate::servers::pending_responses::{SkippedMessage, Verdict};
use crate::servers::trailing_call::TrailingCall;
use crate::wire::messages::{self, Failure, HEADER_BYTES};
use crate::wire::splice::Splice;

const QUERY_CANCELED: &str = "57014";
/// Longer messages are forwarded without being examined.
const EXAMINED_BYTES_MAX: usize = 64 * 1024;
/// The parameters that determine how the text of a statement is read. The server never reads it again.
const READ_AT_PARSE: [&str; 2] = ["client_encoding", "standard_conforming_strings"];
/// This message replaces CommandComplete if an Execute has reached its row limit.
const PORTAL_SUSPENDED: u8 = b's';

/// The result of processing server input.
pub(crate) struct Output<'a> {
    /// The bytes for the client.
    pub(super) onward: &'a [u8],
    /// The number of bytes consumed; the rest is an incomplete message.
    pub(super) used: usize,
    /// The next message must not reach the client, whose session ends with this error.
    pub(super) refusal: Option<Failure>,
}

/// A server has sent a message whose length field is too small.
#[derive(Debug, thiserror::Error)]
#[error("invalid message length {0}")]
pub(crate) struct InvalidLength(usize);

/// The action to take on a server message.
pub(crate) enum Action {
    Pass,
    Drop,
    Replace(Bytes),
}

/// Processes server input, and reports each event to the parts of the session that it concerns.
pub(crate) struct ResponseForwarder<'s> {
    pub(super) context: &'s SessionContext,
    pub(super) client: &'s mut ClientStream,
    pub(super) settings: &'s mut ClientSettings,
    pub(super) statements: &'s mut SessionStatements,
    pub(super) sequences: &'s mut SequenceValues,
    pub(super) routing: &'s mut Routing,
    pub(super) split: &'s mut SplitRouting,
    pub(super) moves: &'s mut MoveState,
    pub(super) shards: &'s mut ShardState,
    pub(super) commit: &'s mut CommitState,
    pub(super) completion: &'s mut Completion,
    pub(super) is_ending: bool,
}

impl ResponseForwarder<'_> {
    /// Processes the next chunk of server input.
    ///
    /// # Errors
    /// The server has violated the protocol.
    pub(super) fn take<'a>(
        &mut self,
        server: &mut Connection,
        data: &'a [u8],
        out: &'a mut Vec<u8>,
    ) -> Result<Output<'a>, InvalidLength> {
        let mut splice = Splice::new(data, out);
        let (mut at, mut refusal) = (0, None);
        while at < data.len() {
            let passing = server.passing.min(data.len() - at);
            if passing > 0 {
                if self.commit.warnings.drops(backend::DATA_ROW) {
                    splice.drop(at, at + passing);
                }
                server.passing -= passing;
                at += passing;
                continue;
            }
            let Some(&[tag, a, b, c, d]) = data[at..].first_chunk() else { break };
            let length = u32::from_be_bytes([a, b, c, d]) as usize;
            let whole = (length >= 4).then_some(length + 1).ok_or(InvalidLength(length))?;
            let first = data.get(at + HEADER_BYTES).copied();
            if let Some(withheld) = self.commit.wrapper.releases(tag, first) {
                splice.output_at(at).append(withheld);
            }
            let is_dropped = self.commit.warnings.drops(tag);
            let is_own = server.expected.is_marking()
                || server.expected.is_prelude()
                || self.commit.wrapper.is_ending();
            let is_awaited = is_own && self.shards.awaits_plan()
                || server.expected.describing().is_some()
                || server.trailing_call.as_ref().is_some_and(TrailingCall::is_responding);
            let has_types = matches!(tag, ROW_DESCRIPTION | PARAMETER_DESCRIPTION);
            if has_types && !is_awaited && !is_own && self.context.has_own_backend() {
                let Some(body) = data.get(at + HEADER_BYTES..at + whole) else { break };
                refusal = self.admit_types(server, tag, body).err();
                if refusal.is_some() {
                    break;
                }
                self.pass_description(&mut splice, at, (tag, body), is_dropped);
                at += whole;
                continue;
            }
            if !is_awaited && (whole > EXAMINED_BYTES_MAX || !is_examined(tag) && !is_own) {
                let here = whole.min(data.len() - at);
                if is_dropped {
                    splice.drop(at, at + here);
                } else if tag == backend::ERROR_RESPONSE {
                    self.error(server, &[]);
                }
                self.commit.requests.note_response(tag);
                at += here;
                server.passing = whole - here;
                continue;
            }
            let Some(message) = data.get(at..at + whole) else { break };
            if self.awaits_confirmation(server, tag, &message[HEADER_BYTES..]) {
                break;
            }
            if tag == backend::READY_FOR_QUERY {
                self.precede_ready(&mut splice, at);
            }
            let action = self.respond(server, tag, &message[HEADER_BYTES..], is_dropped);
            self.carry_out(action, &mut splice, at, message);
            at += whole;
        }
        Ok(Output { onward: splice.finish(at), used: at, refusal })
    }

    /// Applies an action to the message at `at`.
    fn carry_out(&mut self, action: Action, splice: &mut Splice<'_>, at: usize, message: &[u8]) {
        let end = at + message.len();
        match (action, self.commit.wrapper.withholds(message[0])) {
            (Action::Pass, None) => {}
            (Action::Drop, _) => splice.drop(at, end),
            (Action::Pass, Some(withheld)) => {
                splice.drop(at, end);
                withheld.put_slice(message);
            }
            (Action::Replace(other), withheld) => {
                splice.drop(at, end);
                withheld.unwrap_or(splice.output()).put_slice(&other);
            }
        }
    }

    /// Forwards the RowDescription or ParameterDescription at `at` from the session's own backend.
    fn pass_description(
        &mut self,
        splice: &mut Splice<'_>,
        at: usize,
        (tag, body): (u8, &[u8]),
        is_dropped: bool,
    ) {
        if is_dropped {
            splice.drop(at, at + HEADER_BYTES + body.len());
        } else if tag == ROW_DESCRIPTION && self.client.pacing.is_guess() {
            splice.drop(at, at + HEADER_BYTES + body.len());
            messages::put_message(splice.output(), tag, &[&type_oids::without_tables(body)]);
        }
        self.commit.requests.note_response(tag);
    }

    /// Checks the types in a description that the client is about to receive from its own backend.
    fn admit_types(&mut self, server: &Connection, tag: u8, body: &[u8]) -> Result<(), Failure> {
        if !type_oids::are_described(tag, body) {
            return Ok(());
        }
        let data = || description::data_identity(self.context, server).unwrap_or_default();
        type_oids::admit(self.context, self.client, &mut self.settings.proof, data)
    }

    /// Inserts the results of the waits that have delayed the ReadyForQuery at `at`.
    fn precede_ready(&mut self, splice: &mut Splice<'_>, at: usize) {
        if let Some(warnings) = self.completion.publication.take_warnings() {
            splice.output_at(at).put_slice(&warnings);
        }
        if let Some(warnings) = self.completion.local.take_warnings() {
            splice.output_at(at).put_slice(&warnings);
        }
        if let Some(error) = self.commit.warnings.take_unconfirmed() {
            splice.output_at(at).put_slice(&error);
        }
    }

    /// Sends the client whole messages as if the server had sent them.
    pub(super) fn inject(&mut self, server: &mut Connection, messages: &[u8]) {
        let mut out = Vec::new();
        if let Ok(taken) = self.take(server, messages, &mut out) {
            self.client.unsent.extend_from_slice(taken.onward);
            if self.commit.warnings.abandon_confirmation() {
                self.inject(server, &messages[taken.used..]);
            }
        }
    }

    /// Processes a whole message, and records whether the client receives it.
    fn respond(
        &mut self,
        server: &mut Connection,
        tag: u8,
        body: &[u8],
        is_dropped: bool,
    ) -> Action {
        let action = self.process(server, tag, body);
        if is_dropped || matches!(action, Action::Drop) {
            return Action::Drop;
        }
        self.commit.requests.note_response(tag);
        action
    }

    fn process(&mut self, server: &mut Connection, tag: u8, body: &[u8]) -> Action {
        self.commit.scope.written.note_response(tag, body);
        if self.answers_trailing_call(server, tag, body)
            || self.statements.takes_description(self.context, server, tag, body)
            || tag == backend::NOTICE_RESPONSE && self.commit.warnings.take_confirmed()
            || server.expected.is_prelude() && answers_prelude(server, tag, body)
            || self.answers_marker(server, tag, body)
        {
            return Action::Drop;
        }
        match tag {
            backend::READY_FOR_QUERY => self.ready(server, body.first().copied().unwrap_or(b'I')),
            backend::NOTICE_RESPONSE => self.notice(body),
            backend::COMMAND_COMPLETE => self.completed(server, body),
            PORTAL_SUSPENDED => {
                self.completion.publication.note_completion(b"");
                self.settings.placeholders.note_completion();
                Action::Pass
            }
            backend::PARSE_COMPLETE | backend::CLOSE_COMPLETE => {
                let done = server.expected.completed();
                if done.is_name {
                    self.statements.named.done();
                }
                if let Some((id, is_there)) = done.statement {
                    server.prepared.answered(id, is_there);
                }
                match done.verdict {
                    Verdict::Pass => Action::Pass,
                    Verdict::Swallow => Action::Drop,
                }
            }
            backend::ERROR_RESPONSE => self.error(server, body),
            backend::PARAMETER_STATUS => backend::parameter_status(body)
                .map_or(Action::Pass, |(name, value)| self.parameter_changed(server, name, value)),
            // A listening client keeps its connection. For any other client, this is a leftover of a previous client.
            backend::NOTIFICATION_RESPONSE if !self.may_listen() => Action::Drop,
            backend::NOTIFICATION_RESPONSE
                if listen::is_delivered_elsewhere(self.context, body) =>
            {
                Action::Drop
            }
            backend::NOTIFICATION_RESPONSE => listen::own_notification(self.context, server, body),
            backend::COPY_IN_RESPONSE | backend::COPY_BOTH_RESPONSE => {
                server.expected.copy_begins();
                self.commit.requests.sent.reopen(server.expected.cycles());
                self.client.copy_changed(server);
                Action::Pass
            }
            _ => Action::Pass,
        }
    }

    fn parameter_changed(&mut self, server: &mut Connection, name: &str, value: &str) -> Action {
        let context = self.context;
        if LITERALS.contains(&name) {
            // The statement may have computed the parameter's name.
            self.settings.parse_state.note_literal_change();
            let affects_all = READ_AT_PARSE.contains(&name);
            let mut prepared = self.statements.named.values();
            if context.has_own_backend()
                && prepared.any(|statement| affects_all || statement.has_contextual_literals())
            {
                let why = "statements that were prepared with another encoding, time zone or style";
                self.settings.proof.refute(context, why);
            }
        }
        server.reported = context.worker.servers.settings.with(&server.reported, name, value);
        self.settings.reported.update(&context.worker, &context.baseline, server, name, value)
    }

    /// `body` is empty for an error that is too long to be examined, which changes the server's state like any other.
    fn error(&mut self, server: &mut Connection, body: &[u8]) -> Action {
        let of_shards = self.shards.note_error(server, body);
        if let Some(action) = self.commit.warnings.take_error(body) {
            return action;
        }
        self.commit.wrapper.fail();
        self.routing.is_rerun_canceled |= self.client.pacing.must_rerun()
            && messages::error_field(body, b'C') == Some(QUERY_CANCELED);
        let was_copying = server.expected.is_copying();
        let action = self.translate_error(server, body);
        self.statements.preamble.failed(server);
        self.completion.maintenance.failed();
        self.settings.effects.note_error(body);
        self.settings.custom.note_error();
        self.settings.placeholders.note_error();
        self.completion.databases.failed(body);
        // After COPY by Execute, the server skips messages up to a Sync, and has ignored any Sync before the data.
        if was_copying && server.expected.cycles() == 0 {
            self.client.inbox.set_batch_open(true);
        }
        self.client.copy_changed(server);
        let Action::Pass = action else { return action };
        let replacement = unknown_gid::error_for(body, &self.context.cluster().state.borrow());
        replacement
            .or(of_shards)
            .or_else(|| self.statements.preamble.with_client_position(server, body))
            .map_or(Action::Pass, Action::Replace)
    }

    fn notice(&mut self, body: &[u8]) -> Action {
        if messages::error_field(body, b'C') == Some(shards::NEEDS_VOTES) {
            match messages::error_field(body, b'c') {
                Some(_) => self.shards.note_lock_request(self.context),
                None => self.commit.scope.suspect(),
            }
            return Action::Drop;
        }
        match self.commit.warnings.error_for(body) {
            Some(_) if self.commit.warnings.follows_error() => Action::Drop,
            Some(error) => {
                self.commit.wrapper.fail();
                Action::Replace(error)
            }
            None if self.commit.warnings.is_unwanted(body) => Action::Drop,
            None => Action::Pass,
        }
    }

    /// Whether the current ReadyForQuery waits until other nodes have locked the rows of its request. If the server has
    /// received further requests, the locks are taken after those.
    fn awaits_row_locks(&mut self, server: &Connection) -> bool {
        let waits = self.shards.row_locks.is_due()
            && server.expected.readies() == 1
            && server.expected.cycles() == 1
            && server.trailing_call.is_none()
            && !self.client.inbox.is_batch_open()
            && !self.client.inbox.is_passing()
            && !self.client.pacing.must_rerun()
            && !self.commit.wrapper.is_ending()
            && !self.commit.scope.has_responded();
        if waits {
            self.shards.row_locks.withhold_ready();
            self.commit.wrapper.note_open_block();
        }
        waits
    }

    /// Whether a message waits for the confirmation of row locks or of a commit, or for a publication.
    fn awaits_confirmation(&mut self, server: &Connection, tag: u8, body: &[u8]) -> bool {
        match (tag, body) {
            (backend::READY_FOR_QUERY, b"T") if self.awaits_row_locks(server) => true,
            (backend::READY_FOR_QUERY, &[status])
                if self.completion.publication.starts(self.context, server, status) =>
            {
                true
            }
            (backend::NOTICE_RESPONSE, _) => {
                self.commit.awaits_confirmation(self.context, server, body)
            }
            (backend::READY_FOR_QUERY, &[status]) if self.commit.confirmation.is_due => {
                self.ends_request(server, status)
                    && !self.can_commit(server, status)
                    && self.commit.confirms_elsewhere(self.context, server)
            }
            _ => false,
        }
    }

    /// Whether the current ReadyForQuery ends a client's request whose commits the router does not control.
    fn ends_request(&self, server: &Connection, status: u8) -> bool {
        let ends_wrapper = status == b'I' && self.commit.confirmation.is_due;
        !server.expected.is_hidden()
            && !server.expected.is_prelude()
            && (ends_wrapper || !self.commit.wrapper.is_active())
            && !self.commit.scope.has_responded()
            && !self.client.pacing.must_rerun()
    }

    /// Whether the connection is free for a transaction of the router after the current ReadyForQuery.
    fn can_commit(&self, server: &Connection, status: u8) -> bool {
        status == b'I'
            && self.client.pacing.holds_back(server)
            && !self.client.inbox.is_batch_open()
            && server.expected.readies() == 1
    }

    fn ready(&mut self, server: &mut Connection, status: u8) -> Action {
        let is_hidden = server.expected.is_hidden();
        if self.can_commit(server, status)
            && self.ends_request(server, status)
            && self.commit.confirms_request(server)
        {
            server.status = status;
            return Action::Drop;
        }
        let resubmits = !is_hidden && self.commit.wrapper.resubmits_after(status);
        if !is_hidden && !resubmits && self.commit.wrapper.continues_after(status) {
            return Action::Drop;
        }
        server.status = status;
        let mut lost = Vec::new();
        let clients = server.expected.ready(|one| lost.push(one));
        if !lost.is_empty() {
            self.skipped(server, &lost);
        }
        if resubmits {
            self.request_ended(server);
        }
        if !clients || resubmits {
            return Action::Drop;
        }
        if server.expected.is_settled() && !self.client.inbox.is_batch_open() {
            self.commit.confirmation.responded(status);
        }
        self.commit.warnings.responded();
        if self.client.pacing.must_rerun() {
            self.statements.forget_parsed();
        }
        self.cycle_ended(server);
        if self.client.pacing.must_rerun() {
            return Action::Drop;
        }
        // The client receives an error first.
        if self.commit.leaves_open(self.context, server) {
            return Action::Drop;
        }
        let reports_token = self.routing.reports_token() && self.settings.traits().has(WROTE);
        let end = CycleEnd {
            server,
            inbox: &self.client.inbox,
            is_ending: self.is_ending,
            needs_token: reports_token
                || self.commit.scope.changes_default()
                || self.shards.is_releasing_locks() && self.client.inbox.is_empty(),
            is_global_commit: self.commit.scope.has_responded(),
        };
        match self.completion.withholds_ready(self.context, self.settings, &end) {
            true => Action::Drop,
            false => Action::Pass,
        }
    }

    /// Whether a message belongs to the response to the trailing call.
    fn answers_trailing_call(&mut self, server: &mut Connection, tag: u8, body: &[u8]) -> bool {
        if !server.trailing_call.as_mut().is_some_and(|call| call.takes(tag, body)) {
            return false;
        }
        if tag == backend::ERROR_RESPONSE {
            server.note_last_words(body);
        } else if tag == backend::READY_FOR_QUERY {
            let result = server.trailing_call.take().and_then(|call| call.result);
            self.sequences.trailing_call_ended(
                self.context,
                self.client,
                server,
                result.as_deref(),
            );
        }
        true
    }

    /// Whether a message belongs to the response to a marker or to the end of a wrapper.
    fn answers_marker(&mut self, server: &mut Connection, tag: u8, body: &[u8]) -> bool {
        if !server.expected.is_marking() && !self.commit.wrapper.is_ending() {
            return false;
        }
        match tag {
            backend::COMMAND_COMPLETE => {
                server.usage.has_inherited_plans &= body != b"DISCARD PLANS\0";
                server.expected.marked();
                true
            }
            backend::DATA_ROW if self.takes_hidden_changes(body) => true,
            backend::DATA_ROW if self.statements.takes_saved_settings(self.context, body) => true,
            backend::DATA_ROW if self.completion.maintenance.takes_row(body) => true,
            backend::DATA_ROW if self.shards.awaits_plan() => {
                self.shards.note_plan_row(body);
                true
            }
            backend::DATA_ROW if self.commit.scope.is_probing() => {
                self.commit.scope.note_row(body);
                true
            }
            backend::DATA_ROW => {
                self.commit.warnings.note_marker(body);
                self.commit.confirmation.note_write();
                true
            }
            backend::BIND_COMPLETE | backend::ROW_DESCRIPTION => true,
            _ => false,
        }
    }

    fn takes_hidden_changes(&mut self, body: &[u8]) -> bool {
        let publication = &mut self.completion.publication;
        let hidden = publication.has_unknown_code().then(|| HiddenChanges::of(body)).flatten();
        let Some(hidden) = hidden else { return false };
        // That code could suppress the warning of a canceled wait.
        self.commit.confirmation.is_due |= hidden.has_deferred_code;
        publication.note_hidden_changes(hidden);
        true
    }

    fn completed(&mut self, server: &mut Connection, body: &[u8]) -> Action {
        if self.statements.preamble.takes_tag(body) {
            server.usage.has_inherited_plans = false;
            return Action::Drop;
        }
        if self.commit.hides_tag() {
            return Action::Drop;
        }
        self.settings.placeholders.note_completion();
        self.settings.unsaved.note_response(matches!(body, b"COMMIT\0" | b"PREPARE TRANSACTION\0"));
        self.completion.note_tag(self.context, self.settings, body);
        if matches!(body, b"DISCARD ALL\0" | b"DISCARD SEQUENCES\0") {
            self.sequences.saved.clear();
            server.residue = None;
        }
        self.commit.warnings.statement_ended();
        if server.is_bracketed && body == b"COMMIT\0" {
            self.commit.confirmation.note_bracketed_commit();
        }
        match body {
            b"DISCARD ALL\0" | b"DEALLOCATE ALL\0" => self.all_dropped(server),
            b"DISCARD PLANS\0" if self.context.has_own_backend() => {}
            b"DISCARD PLANS\0" => self.statements.discard_literals(self.context),
            b"DEALLOCATE\0" => self.statements.named.deallocated(),
            _ => {}
        }
        self.completion.local.warning(self.context, body).map_or(Action::Pass, |mut both| {
            messages::put_message(&mut both, backend::COMMAND_COMPLETE, &[body]);
            Action::Replace(both.into())
        })
    }

    fn translate_error(&mut self, server: &mut Connection, body: &[u8]) -> Action {
        let severity = messages::error_field(body, b'V').unwrap_or_default();
        if matches!(severity, "FATAL" | "PANIC") && !self.context.is_replication() {
            // Only the server session ends. The client's error depends on the requests in progress.
            let mut message = Vec::new();
            messages::put_message(&mut message, backend::ERROR_RESPONSE, &[body]);
            server.fatal = Some(message.into());
            return Action::Drop;
        }
        // "cached plan must not change result type": preparing the statement again yields a new plan.
        let is_stale = messages::error_field(body, b'C') == Some("0A000")
            && messages::error_field(body, b'R') == Some("RevalidateCachedQuery");
        if is_stale {
            self.statements.named.invalidate_used_plans();
        }
        if is_stale && self.client.prepares_again(self.context, self.commit, server)
            || self.split.reruns_on_primary(
                self.context,
                self.client,
                self.statements,
                self.commit,
                server,
                body,
            )
        {
            server.expected.failed();
            return Action::Drop;
        }
        let hidden = server.expected.is_hidden();
        server.expected.failed();
        let is_own = hidden || self.commit.wrapper.is_ending();
        if is_own && messages::error_field(body, b'C') == Some("25P02") {
            // The transaction had already failed, which its COMMIT will report.
            return Action::Drop;
        }
        self.commit.note_error(hidden);
        if let Some(error) = self
            .deadlock(server, body)
            .or_else(|| revalidation::error_for(body))
            .or_else(|| self.commit.explain(self.context, self.shards, server, body))
        {
            return Action::Replace(error);
        }
        match self.statements.named.with_client_names(body) {
            Some(body) => {
                let mut message = Vec::new();
                messages::put_message(&mut message, backend::ERROR_RESPONSE, &[&body]);
                Action::Replace(message.into())
            }
            None => Action::Pass,
        }
    }

    /// The error that replaces a cancellation by the deadlock detector.
    fn deadlock(&self, server: &Connection, body: &[u8]) -> Option<Bytes> {
        messages::error_field(body, b'C').filter(|sqlstate| *sqlstate == "57014")?;
        let victims = &self.context.worker.servers.workers.deadlock_victims;
        let detail = victims.take(server.node(), server.cancel.pid())?;
        Some(messages::error("40P01", "deadlock detected", Some(&detail), None))
    }

    /// Reverts the bookkeeping for messages that the server has skipped after an error.
    fn skipped(&mut self, server: &mut Connection, lost: &[SkippedMessage]) {
        self.statements
            .named
            .skipped(lost.iter().filter(|lost| **lost == SkippedMessage::Name).count());
        for lost in lost {
            match lost {
                SkippedMessage::Statement(id) => server.prepared.skipped(*id),
                SkippedMessage::Taken => self.statements.named.refused(),
                SkippedMessage::Unnamed { by_client } if server.expected.unnamed() == 0 => {
                    server.unnamed = None;
                    if *by_client {
                        self.statements.unnamed.clear();
                    }
                }
                SkippedMessage::Name | SkippedMessage::Unnamed { .. } => {}
            }
        }
    }

    /// DISCARD ALL or DEALLOCATE ALL has completed.
    fn all_dropped(&mut self, server: &mut Connection) {
        self.statements.named.clear();
        server.prepared.all_dropped();
        if server.expected.unnamed() == 0 {
            server.unnamed = None;
        }
    }

    /// Whether the session listens, or has just sent LISTEN.
    fn may_listen(&self) -> bool {
        self.context.keeps_server() || self.settings.traits().has(Flags::MAY_HOLD)
    }

    /// Records the end of a request, which the router may continue with one of its own.
    fn request_ended(&mut self, server: &Connection) {
        let (requests, markers) = (&mut self.commit.requests, &self.context.worker.markers);
        requests.responded(markers, server.expected.cycles(), &mut self.client.unsent);
        self.context.entry.may_commit.set(requests.sent.may_commit());
    }

    /// Records a ReadyForQuery.
    fn cycle_ended(&mut self, server: &Connection) {
        let (status, is_last) = (server.status, server.expected.cycles() == 0);
        if is_last {
            self.statements.named.clear_used();
            self.commit.marking.responded(status, self.client.inbox.is_batch_open());
            self.commit.scope.responded(status);
            self.shards.responded(status);
        }
        self.statements.named.settle();
        self.settings.placeholders.responded(is_last);
        let is_idle = status == b'I' && is_last && !self.client.inbox.is_batch_open();
        self.moves.responded(is_idle);
        if is_idle {
            self.shards.end_transaction(self.context);
            self.completion.note_idle();
        }
        self.shards.reset_message();
        self.statements.preamble.responded(is_idle);
        self.completion.maintenance.responded(self.context, server.node(), status);
        self.request_ended(server);
        self.context.entry.note_response();
        add(&self.context.account.counters.cycles, 1);
        if status == b'I' {
            add(&self.context.account.counters.transactions, 1);
            self.routing.transaction_ended();
            self.settings.unsaved.note_response(true);
            let has_written = self.split.may_have_written(self.context, self.settings.traits());
            self.routing.note_write(has_written);
            self.sequences.transaction_ended();
        }
        self.routing.responded(status);
        if is_last {
            self.client.pacing.responded(!self.client.inbox.is_empty());
        }
    }
}

/// The messages whose content is examined; all others are forwarded by their length.
fn is_examined(tag: u8) -> bool {
    matches!(
        tag,
        backend::READY_FOR_QUERY
            | backend::COMMAND_COMPLETE
            | PORTAL_SUSPENDED
            | backend::PARSE_COMPLETE
            | backend::CLOSE_COMPLETE
            | backend::ERROR_RESPONSE
            | backend::NOTICE_RESPONSE
            | backend::PARAMETER_STATUS
            | backend::NOTIFICATION_RESPONSE
            | backend::COPY_IN_RESPONSE
            | backend::COPY_BOTH_RESPONSE
    )
}

/// Whether a message belongs to the hidden response to the router's own Query.
fn answers_prelude(server: &mut Connection, tag: u8, body: &[u8]) -> bool {
    match tag {
        backend::READY_FOR_QUERY => !server.expected.ready(|_| {}),
        // The client must see an error that ends its session or aborts its transaction.
        backend::ERROR_RESPONSE => {
            server.status == b'I' && messages::error_field(body, b'V') == Some("ERROR")
        }
        backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => false,
        _ => true,
    }
}
