//! Resolves a statement on the server by EXPLAIN in the client's transaction, while the client's message waits.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use synapsedb_core::shard::schema::Schema;
use synapsedb_cross_shard::{Analysis, PlanRequest};

use super::ShardState;
use super::bind::Parameters;
use super::remote::Stop;
use crate::session::upstream::{Plan, Planner};
use crate::wire::messages::{error_field, put_message, with_error_field};

/// The plans for the current message.
#[derive(Default)]
pub(super) struct Plans {
    /// The values that the running request has returned, and its [`PlanRequest::position_shift`].
    running: Option<(Vec<Vec<u8>>, isize)>,
    /// By the position of the statement in its query string.
    resolved: BTreeMap<usize, Rc<Analysis>>,
}

impl ShardState {
    pub(crate) fn awaits_plan(&self) -> bool {
        self.message.remote.plans.running.is_some()
    }

    /// Takes the DataRow of a hidden statement. Those of the request are the last.
    pub(crate) fn note_plan_row(&mut self, body: &[u8]) {
        if let Some((values, _)) = &mut self.message.remote.plans.running {
            // The value follows the number of columns and its length.
            values.push(body.get(6..).unwrap_or_default().to_vec());
        }
    }

    /// An error of the request, with its position in the client's statement.
    pub(super) fn plan_error(&self, body: &[u8]) -> Option<Bytes> {
        let (values, shift) = self.message.remote.plans.running.as_ref()?;
        let position = error_field(body, b'P')?.parse::<isize>().ok()? + shift;
        (!values.is_empty()).then(|| with_error_field(body, b'P', &position.max(1).to_string()))
    }
}

impl Planner<'_, '_> {
    /// The resolved analysis of the statement with this number; `None` if it has no plan. `is_private` means that the
    /// session may have objects that the router's catalog lacks.
    pub(super) fn resolved(
        &mut self,
        schema: &Schema,
        (number, statement): (usize, &[u8]),
        parameters: &Parameters<'_>,
        is_private: bool,
    ) -> Result<Option<Rc<Analysis>>, Stop> {
        let (encoding, plans) = (self.encoding(), &mut self.shards.message.remote.plans);
        if let Some(known) = plans.resolved.get(&number) {
            return Ok(Some(known.clone()));
        }
        let Some(request) = PlanRequest::of(schema, statement, encoding) else { return Ok(None) };
        if let Some((values, _)) = plans.running.take() {
            let values = &values[values.len().saturating_sub(request.statements.len())..];
            let mut analysis =
                Analysis::resolve(schema, statement, encoding, &parameters.0, values)?;
            analysis.is_current = is_private;
            return Ok(Some(plans.resolved.entry(number).or_insert(Rc::new(analysis)).clone()));
        }
        plans.running = Some((Vec::new(), request.position_shift));
        let [begin, explain, end] = request.statements;
        let (types, values) = parameters.encode(&Vec::from_iter(1..=parameters.0.len()));
        self.discard_routine_plans();
        self.run_once_with(&begin, &[0; 2], &[0; 6]);
        self.run_once_with(&explain, &types, &values);
        self.run_once_with(&end, &[0; 2], &[0; 6]);
        if self.message.tag == b'B' {
            self.client.inbox.set_batch_open(true);
        } else if self.server.status == b'I' {
            self.end_hidden_transaction();
        }
        put_message(&mut self.inserted, b'H', &[]);
        self.client.retry.forbid();
        self.commit.scope.start_probe();
        Err(Stop::Plan)
    }

    /// Ends a Query for which the client has received the error of EXPLAIN. This must precede any other handling of the
    /// message, because the server ignores the router's own queries too until it receives a Sync.
    pub(crate) fn skip_failed_query(&mut self) -> Option<Plan> {
        if self.message.tag != b'Q'
            || !self.shards.awaits_plan()
            || !self.server.expected.is_skipping()
        {
            return None;
        }
        put_message(&mut self.inserted, b'S', &[]);
        self.commit.requests.query();
        self.statements.query_sent(self.client, self.commit, self.server);
        // Otherwise the ReadyForQuery would be attributed to a later Sync of the client.
        self.client.pacing.pause_after_request();
        Some(Plan::Skip)
    }
}
