//! The part that sharding takes in requests and responses. It does nothing in a database without distributed tables.

use bytes::Bytes;
use synapsedb_pg::sql::traits::Flags;

use super::NEEDS_VOTES;
use crate::servers::connection::Connection;
use crate::session::downstream::ResponseForwarder;
use crate::session::modules::Module;
use crate::session::upstream::{Plan, Planner};
use crate::wire::messages::error_field;

pub(crate) struct Sharding;

impl Module for Sharding {
    fn admit(&self, planner: &mut Planner<'_, '_>) -> Option<Plan> {
        planner.skip_failed_query()
    }

    fn place(&self, planner: &mut Planner<'_, '_>) -> Option<Plan> {
        planner.place_message()
    }

    fn provide(&self, planner: &mut Planner<'_, '_>) -> Option<Plan> {
        planner.reach_shards()
    }

    fn rewrite(&self, planner: &mut Planner<'_, '_>, _: &[u8], _: Flags) -> Option<Vec<u8>> {
        planner.shards.lock_result().or_else(|| planner.shards.rewritten())
    }

    /// A table can be distributed after the client has started to listen.
    fn note_text(&self, planner: &mut Planner<'_, '_>, text: &[u8], seen: Flags) {
        if seen.has(Flags::CHANNELS) {
            planner.shards.note_channels(planner.context, text);
        }
    }

    fn message_done(&self, planner: &mut Planner<'_, '_>) {
        planner.shards.reset_message();
    }

    fn awaits_message(
        &self,
        session: &ResponseForwarder<'_>,
        _: &Connection,
        is_own: bool,
    ) -> bool {
        is_own && session.shards.awaits_plan()
    }

    fn takes_row(&self, session: &mut ResponseForwarder<'_>, body: &[u8]) -> bool {
        let is_plan = session.shards.awaits_plan();
        if is_plan {
            session.shards.note_plan_row(body);
        }
        is_plan
    }

    fn takes_notice(&self, session: &mut ResponseForwarder<'_>, body: &[u8]) -> bool {
        if error_field(body, b'C') != Some(NEEDS_VOTES) {
            return false;
        }
        match error_field(body, b'c') {
            Some(_) => session.shards.note_lock_request(session.context),
            None => session.commit.scope.suspect(),
        }
        true
    }

    fn note_error(
        &self,
        session: &mut ResponseForwarder<'_>,
        server: &mut Connection,
        body: &[u8],
    ) -> Option<Bytes> {
        session.shards.note_error(server, body)
    }

    /// Other nodes lock the rows of the request. If the server has received further requests, they do so after those.
    fn delays_ready_in_block(
        &self,
        session: &mut ResponseForwarder<'_>,
        server: &Connection,
    ) -> bool {
        let waits = session.shards.row_locks.is_due()
            && server.expected.readies() == 1
            && server.expected.cycles() == 1
            && server.trailing_call.is_none()
            && !session.client.inbox.is_batch_open()
            && !session.client.inbox.is_passing()
            && !session.client.pacing.must_rerun()
            && !session.commit.wrapper.is_ending()
            && !session.commit.scope.has_responded();
        if waits {
            session.shards.row_locks.withhold_ready();
            session.commit.wrapper.note_open_block();
        }
        waits
    }

    fn follows_transaction(&self, session: &ResponseForwarder<'_>) -> bool {
        session.shards.is_releasing_locks() && session.client.inbox.is_empty()
    }

    fn note_ready(&self, session: &mut ResponseForwarder<'_>, server: &Connection, is_idle: bool) {
        if server.expected.cycles() == 0 {
            session.shards.responded(server.status);
        }
        if is_idle {
            session.shards.end_transaction(session.context);
        }
        session.shards.reset_message();
    }
}
