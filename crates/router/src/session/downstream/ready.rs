//! Processes ReadyForQuery, which ends a request, and withholds it while the router has to complete that request.

use bytes::BufMut as _;
use synapsedb_pg::wire::backend;

use super::{Action, ResponseForwarder};
use crate::servers::account::add;
use crate::servers::connection::Connection;
use crate::servers::pending_responses::SkippedMessage;
use crate::session::commit::outcome_marker::WROTE;
use crate::session::completion::CycleEnd;
use crate::wire::splice::Splice;

impl ResponseForwarder<'_> {
    /// Whether a message waits for a module, for the confirmation of a commit, or for a publication.
    pub(super) fn awaits_confirmation(
        &mut self,
        server: &Connection,
        tag: u8,
        body: &[u8],
    ) -> bool {
        match (tag, body) {
            (backend::READY_FOR_QUERY, b"T")
                if self
                    .modules
                    .into_iter()
                    .any(|module| module.delays_ready_in_block(self, server)) =>
            {
                true
            }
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

    /// Inserts the results of the waits that have delayed the ReadyForQuery at `at`.
    pub(super) fn precede_ready(&mut self, splice: &mut Splice<'_>, at: usize) {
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

    pub(super) fn ready(&mut self, server: &mut Connection, status: u8) -> Action {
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
                || self.modules.iter().any(|module| module.follows_transaction(self)),
            is_global_commit: self.commit.scope.has_responded(),
        };
        match self.completion.withholds_ready(self.context, self.settings, &end) {
            true => Action::Drop,
            false => Action::Pass,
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
        }
        self.statements.named.settle();
        self.settings.placeholders.responded(is_last);
        let is_idle = status == b'I' && is_last && !self.client.inbox.is_batch_open();
        self.moves.responded(is_idle);
        if is_idle {
            self.completion.note_idle();
        }
        self.modules.into_iter().for_each(|module| module.note_ready(self, server, is_idle));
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
        }
        self.routing.responded(status);
        if is_last {
            self.client.pacing.responded(!self.client.inbox.is_empty());
        }
    }
}
