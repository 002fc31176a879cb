//! Transaction and statement pooling: makes connections that serve many clients look like one session.
//!
//! A session that has its own backend does not use this module. `lifecycle::pooled` checks out the connections.

pub(super) mod channel_use;
pub(super) mod inherited_plans;
pub(super) mod leftover;
pub(super) mod literals;
mod named;
pub(super) mod parse_context;
mod prepare;
mod revalidation;
pub(super) mod sequence_values;
mod statement_names;

use std::rc::Rc;

use bytes::Bytes;
use synapsedb_pg::sql::effects::{Effect, Effects};
use synapsedb_pg::sql::prepared_names::Reference;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::wire::backend;

use super::downstream::ResponseForwarder;
use super::modules::{Mode, Module};
use super::settings::ClientSettings;
use super::statements::shared::Statement;
use super::upstream::{BindNames, Plan, Planner};
use crate::servers::connection::Connection;
use crate::servers::isolation::Leftover;
use crate::servers::trailing_call::TrailingCall;

/// Statements are shared under the router's names, and everything that a client leaves on a connection is recorded.
pub(crate) struct PooledMode;

impl Module for PooledMode {
    fn admit(&self, planner: &mut Planner<'_, '_>) -> Option<Plan> {
        planner.waits_for_channels().then_some(Plan::Wait).or_else(|| planner.avoid_placeholders())
    }

    fn provide(&self, planner: &mut Planner<'_, '_>) -> Option<Plan> {
        planner.revalidate()
    }

    fn rewrite(
        &self,
        planner: &mut Planner<'_, '_>,
        text: &[u8],
        traits: Flags,
    ) -> Option<Vec<u8>> {
        let Planner { context, settings, sequences, server, .. } = planner;
        let rewritten = sequences.rewrite(context, settings, text, traits, server);
        let rewritten =
            planner.with_own_view(rewritten.as_deref().unwrap_or(text), traits).or(rewritten);
        if planner.message.tag != b'Q' {
            return rewritten;
        }
        planner.with_inline_discard(rewritten.as_deref().unwrap_or(text), traits).or(rewritten)
    }

    fn note_text(&self, planner: &mut Planner<'_, '_>, text: &[u8], seen: Flags) {
        planner.settings.parse_state.note_change(&planner.context.worker.statements, text, seen);
    }

    fn awaits_message(&self, _: &ResponseForwarder<'_>, server: &Connection, _: bool) -> bool {
        server.trailing_call.as_ref().is_some_and(TrailingCall::is_responding)
    }

    fn takes_message(
        &self,
        session: &mut ResponseForwarder<'_>,
        server: &mut Connection,
        tag: u8,
        body: &[u8],
    ) -> bool {
        if !server.trailing_call.as_mut().is_some_and(|call| call.takes(tag, body)) {
            return false;
        }
        if tag == backend::ERROR_RESPONSE {
            server.note_last_words(body);
        } else if tag == backend::READY_FOR_QUERY {
            let result = server.trailing_call.take().and_then(|call| call.result);
            session.sequences.trailing_call_ended(
                session.context,
                session.client,
                server,
                result.as_deref(),
            );
        }
        true
    }

    fn note_tag(&self, session: &mut ResponseForwarder<'_>, server: &mut Connection, tag: &[u8]) {
        match tag {
            b"DISCARD ALL\0" | b"DISCARD SEQUENCES\0" => {
                session.sequences.saved.clear();
                server.residue = None;
            }
            b"DISCARD PLANS\0" => session.statements.discard_literals(session.context),
            _ => {}
        }
    }

    fn note_hidden_tag(&self, server: &mut Connection, tag: &[u8]) {
        server.usage.has_inherited_plans &= tag != b"DISCARD PLANS\0";
    }

    fn translate_error(&self, body: &[u8]) -> Option<Bytes> {
        revalidation::error_for(body)
    }

    fn note_ready(&self, session: &mut ResponseForwarder<'_>, server: &Connection, _: bool) {
        if server.status == b'I' {
            session.sequences.transaction_ended();
        }
    }
}

impl Mode for PooledMode {
    fn parse_named(&self, planner: &mut Planner<'_, '_>, name: &[u8], rest: &[u8]) -> Plan {
        planner.parse_pooled(name, rest)
    }

    fn bind_named(
        &self,
        planner: &mut Planner<'_, '_>,
        names: BindNames<'_>,
        statement: Rc<Statement>,
        seen: Flags,
    ) -> Plan {
        planner.bind_pooled(names, statement, seen)
    }

    fn check_rewritten(
        &self,
        planner: &mut Planner<'_, '_>,
        name: &[u8],
        statement: Rc<Statement>,
    ) {
        planner.revalidate_rewritten(name, statement);
    }

    fn describe_named(
        &self,
        planner: &mut Planner<'_, '_>,
        name: &[u8],
        statement: Rc<Statement>,
    ) -> Plan {
        planner.describe_pooled(name, statement)
    }

    fn describe_unnamed(&self, planner: &mut Planner<'_, '_>) -> Option<Plan> {
        let unnamed = &planner.statements.unnamed;
        planner.describe_execute(&unnamed.shared_body(), unnamed.traits())
    }

    fn close_named(
        &self,
        planner: &mut Planner<'_, '_>,
        name: &[u8],
        statement: &Rc<Statement>,
    ) -> Plan {
        planner.close_pooled(name, statement)
    }

    fn resolve_names(
        &self,
        planner: &mut Planner<'_, '_>,
        text: &[u8],
        references: &[Reference],
    ) -> Option<Vec<u8>> {
        (!references.is_empty()).then(|| planner.with_server_names(text, references))
    }

    fn discards_plans(&self, planner: &Planner<'_, '_>, text: &[u8], traits: Flags) -> bool {
        planner.discards_plans(text, traits)
    }

    fn note_execution(&self, planner: &mut Planner<'_, '_>, text: &[u8]) {
        let ClientSettings { effects, parse_state, .. } = planner.settings;
        if !planner.context.is_replication() {
            effects.note_execution(text);
            planner.sequences.note_effects(&effects.current().effects);
        }
        let current = effects.current();
        if !planner.commit.wrapper.is_ending() {
            leftover::note_statement(planner.server, text, current);
        }
        if planner.message.tag == b'F' {
            planner.server.usage.note(Leftover::Resettable);
        }
        if current.effects.has(&[Effect::SetsParsing]) {
            parse_state.note_unknown_change();
        }
        if current.effects.has(&[Effect::SetsLiterals]) {
            parse_state.note_literal_change();
        }
        if !text.is_empty() {
            let traits = current.traits;
            planner.note_deferred_triggers(text, traits);
        }
    }

    fn note_use(&self, planner: &mut Planner<'_, '_>, seen: Flags) {
        if seen.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY)) {
            planner.server.usage.note_changed_settings();
        }
    }

    fn note_unreadable(&self, planner: &mut Planner<'_, '_>, _: &'static str) {
        planner.sequences.note_effects(&Effects::unknown());
        leftover::note_effects(planner.server, &Effects::unknown());
        let message = planner.message;
        if message.tag == b'P' && message.length > planner.context.worker.query_bytes_max() {
            planner.context.pin("a prepared statement longer than router.query_bytes_max");
        }
    }

    /// Appends the call that reads the session's sequence values, if the request ends the transaction.
    fn follow_request(&self, planner: &mut Planner<'_, '_>, is_wrapped: bool) {
        let Planner { context, settings, sequences, commit, server, inserted, .. } = planner;
        if sequences.is_pending()
            && !server.is_bracketed
            && !commit.confirmation.may_be_due()
            && (is_wrapped || commit.requests.ends_transaction())
            && !planner.statements.preamble.precedes_query()
            && server.expected.cycles() == 1
            && planner.message.is_last()
        {
            let readies = server.expected.readies() + usize::from(is_wrapped);
            sequences.pipeline_read(context, settings, server, readies, inserted);
        }
    }
}
