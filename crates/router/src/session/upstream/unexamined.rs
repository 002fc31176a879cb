//! Plans the messages that exceed `router.query_bytes_max`. Their statements may do anything.

use synapsedb_pg::sql::traits::Flags;

use super::plan::{Plan, Planner};
use crate::session::commit::endpoint_marker::MarkerPlan;
use crate::wire::messages::{Failure, violation};

/// The traits of a query string that is not examined.
pub(crate) const ANYTHING: Flags = Flags::MAY_SET
    .with(Flags::MAY_HOLD)
    .with(Flags::MAY_RELEASE)
    .with(Flags::WRITES)
    .with(Flags::UTILITY)
    .with(Flags::CHANNELS);

impl Planner<'_, '_> {
    pub(super) fn long_query(&mut self) -> Plan {
        let head = self.message.received();
        let discards_inside = self.discards_inside_unexamined(head);
        if discards_inside && head.len() < self.context.worker.query_bytes_max() {
            return Plan::AwaitInput;
        }
        if let Some(plan) = self.route_query(head, ANYTHING) {
            return plan;
        }
        self.note_too_long();
        if let Some(plan) =
            self.intercept_query(None, ANYTHING).or_else(|| self.refuse_without_sync())
        {
            return plan;
        }
        let marker = self.plan_marker(head, ANYTHING, true);
        if marker == MarkerPlan::Wait || !self.discard_before_unexamined(head) {
            return Plan::Wait;
        }
        self.precede_query(marker, true);
        self.completion.note_unexamined(self.context, self.settings, &mut self.client.pacing);
        self.count_query();
        self.note_query_sent();
        discards_inside
            .then(|| self.discard_inside_unexamined(head))
            .flatten()
            .unwrap_or(Plan::Forward)
    }

    /// The text is not kept, so the statement exists only on this server connection.
    pub(super) fn long_parse(&mut self) -> Result<Plan, Failure> {
        if self.client.pacing.is_on_reader() {
            // Such a statement would keep the session on a reader.
            let (length, max) = (self.message.length, self.context.worker.query_bytes_max());
            let text = format!(
                "Parse message of {length} bytes exceeds router.query_bytes_max ({max}) on a reader"
            );
            return Err(violation(text));
        }
        let Some(first) = self.message.received().first() else { return Ok(Plan::AwaitInput) };
        if *first != 0 {
            // The statement has the client's own name on the server.
            self.settings.custom.note_unlisted();
        }
        self.note_too_long();
        self.discard_before_unexamined(b"");
        self.completion.note_unexamined(self.context, self.settings, &mut self.client.pacing);
        self.statements.unnamed.clear();
        self.server.unnamed = None;
        self.server.expected.plain();
        Ok(Plan::Forward)
    }

    fn note_too_long(&mut self) {
        self.note_effects(b"");
        self.note_unreadable("a statement longer than router.query_bytes_max");
    }
}
