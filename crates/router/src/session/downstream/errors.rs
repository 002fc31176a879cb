//! Processes a server's errors and notices, and replaces those that the client must see differently.

use bytes::Bytes;
use synapsedb_pg::wire::backend;

use super::{Action, ResponseForwarder};
use crate::servers::connection::Connection;
use crate::session::commit::unknown_gid;
use crate::wire::messages;

const QUERY_CANCELED: &str = "57014";

impl ResponseForwarder<'_> {
    /// `body` is empty for an error that is too long to be examined, which changes the server's state like any other.
    pub(super) fn error(&mut self, server: &mut Connection, body: &[u8]) -> Action {
        let of_module = self
            .modules
            .into_iter()
            .filter_map(|module| module.note_error(self, server, body))
            .last();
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
            .or(of_module)
            .or_else(|| self.statements.preamble.with_client_position(server, body))
            .map_or(Action::Pass, Action::Replace)
    }

    pub(super) fn notice(&mut self, body: &[u8]) -> Action {
        if self.modules.into_iter().any(|module| module.takes_notice(self, body)) {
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
            .or_else(|| self.modules.iter().find_map(|module| module.translate_error(body)))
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
        messages::error_field(body, b'C').filter(|sqlstate| *sqlstate == QUERY_CANCELED)?;
        let victims = &self.context.worker.servers.workers.deadlock_victims;
        let detail = victims.take(server.node(), server.cancel.pid())?;
        Some(messages::error("40P01", "deadlock detected", Some(&detail), None))
    }
}
