//! Plans the requests of the simple protocol: Query and FunctionCall.

use synapsedb_pg::sql::traits::Flags;

use super::plan::{Plan, Planner};
use crate::session::commit::endpoint_marker::MarkerPlan;
use crate::session::{split, statements};

impl Planner<'_, '_> {
    pub(super) fn query(&mut self) -> Plan {
        let is_long = self.message.length > self.context.worker.query_bytes_max();
        if is_long && !self.examines_long_query() {
            return self.long_query();
        }
        let Some(text) = self.message.query() else { return Plan::AwaitInput };
        let (seen, before) = (self.settings.effects.current().traits, self.settings.traits());
        let elsewhere = self
            .follow_query_snapshot(text, seen)
            .or_else(|| self.follow_query_slots(text))
            .or_else(|| self.route_query(text, seen));
        if let Some(plan) = elsewhere {
            return plan;
        }
        // A hidden COMMIT must not make the transaction look as if it had run a utility statement.
        let is_hidden = self.commit.wrapper.is_ending();
        self.note_text(text, if is_hidden { Flags::END } else { seen });
        let answer = split::refusal(self.client, || text, self.settings.effects.current())
            .or_else(|| seen.has(Flags::OWN).then(|| self.own_query(text))?);
        if let Some(sql) = answer {
            return Plan::Answer(sql);
        }
        self.client.pacing.note_deallocation(statements::may_drop(seen, || text));
        let rewritten =
            self.note_statement(text, seen).or_else(|| self.with_cluster_positions(text));
        self.run_query(text, rewritten, (seen, before))
    }

    /// Chooses how a query string commits. It has the traits `seen`, and follows statements with the traits `before`.
    fn run_query(
        &mut self,
        original: &[u8],
        rewritten: Option<Vec<u8>>,
        (seen, before): (Flags, Flags),
    ) -> Plan {
        let text = rewritten.as_deref().unwrap_or(original);
        let references = self.references(text, seen);
        if references.iter().any(|reference| self.is_premature(reference))
            || !self.plan_preamble(text, seen)
        {
            return Plan::Wait;
        }
        let is_opaque = self.settings.reads_differently(seen);
        if let Some(plan) = self.intercept_query((!is_opaque).then_some(text), seen) {
            return plan;
        }
        let marker =
            (!self.resolves_query(seen, before)).then(|| self.plan_marker(text, seen, is_opaque));
        if marker == Some(MarkerPlan::Wait) || marker.is_none() && !self.await_hidden_changes() {
            return Plan::Wait;
        }
        if marker == Some(MarkerPlan::Bracket)
            && !is_opaque
            && let Some(plan) = self.separate_commit(text, seen)
        {
            return plan;
        }
        let prefix = match self.prefix_without_sync(text, seen, marker) {
            Ok(prefix) => prefix,
            Err(plan) => return plan,
        };
        let mut text = self.mode.resolve_names(self, text, &references).or(rewritten);
        if !prefix.is_empty() {
            text = Some([&prefix, text.as_deref().unwrap_or(original)].concat());
        }
        Plan::Query { text, traits: seen, marker }
    }

    /// A FunctionCall commits like the query that calls the function.
    pub(super) fn function_call(&mut self) -> Plan {
        self.intercept_query(Some(b"select"), Flags::CALLS)
            .or_else(|| self.refuse_without_sync())
            .unwrap_or_else(|| match self.plan_marker(b"select", Flags::CALLS, false) {
                MarkerPlan::Wait => Plan::Wait,
                marker @ (MarkerPlan::Nothing
                | MarkerPlan::Marker(_)
                | MarkerPlan::Wrapper { .. }
                | MarkerPlan::Bracket) => Plan::Call(marker),
            })
    }
}
