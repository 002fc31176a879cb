//! The part that sharding takes in the planning of messages. It does nothing in a database without distributed tables.

use synapsedb_pg::sql::traits::Flags;

use crate::session::upstream::{Module, Plan, Planner};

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
}
