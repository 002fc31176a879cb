//! Decides what happens to a whole message of the server, and records its effect on the session.

use synapsedb_pg::sql::parse_settings::LITERALS;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::wire::backend;

use super::hidden::answers_prelude;
use super::{Action, ResponseForwarder};
use crate::servers::connection::Connection;
use crate::servers::pending_responses::Verdict;
use crate::session::listen;
use crate::wire::messages;

/// The parameters that determine how the text of a statement is read. The server never reads it again.
const READ_AT_PARSE: [&str; 2] = ["client_encoding", "standard_conforming_strings"];
/// This message replaces CommandComplete if an Execute has reached its row limit.
const PORTAL_SUSPENDED: u8 = b's';

impl ResponseForwarder<'_> {
    /// Processes a whole message, and records whether the client receives it.
    pub(super) fn respond(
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
        if self.modules.into_iter().any(|module| module.takes_message(self, server, tag, body))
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

    fn completed(&mut self, server: &mut Connection, body: &[u8]) -> Action {
        if self.statements.preamble.takes_tag(body) {
            self.modules
                .into_iter()
                .for_each(|module| module.note_hidden_tag(server, b"DISCARD PLANS\0"));
            return Action::Drop;
        }
        if self.commit.hides_tag() {
            return Action::Drop;
        }
        self.settings.placeholders.note_completion();
        self.settings.unsaved.note_response(matches!(body, b"COMMIT\0" | b"PREPARE TRANSACTION\0"));
        self.completion.note_tag(self.context, self.settings, body);
        self.modules.into_iter().for_each(|module| module.note_tag(self, server, body));
        self.commit.warnings.statement_ended();
        if server.is_bracketed && body == b"COMMIT\0" {
            self.commit.confirmation.note_bracketed_commit();
        }
        match body {
            b"DISCARD ALL\0" | b"DEALLOCATE ALL\0" => self.all_dropped(server),
            b"DEALLOCATE\0" => self.statements.named.deallocated(),
            _ => {}
        }
        self.completion.local.warning(self.context, body).map_or(Action::Pass, |mut both| {
            messages::put_message(&mut both, backend::COMMAND_COMPLETE, &[body]);
            Action::Replace(both.into())
        })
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
}

/// The messages whose content is examined; all others are forwarded by their length.
pub(super) fn is_examined(tag: u8) -> bool {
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
