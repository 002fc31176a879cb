//! Buffers updates and deletes on tables without a primary key until they are applied as sets.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{FastPath, execute_as_owner};
use crate::failure::ApplyResult;
use crate::pipeline::Pipeline;
use crate::plan::keyless::set::ChangeSet;
use crate::plan::keyless::{PENDING_BYTES_MAX, pending_bytes, sql};
use crate::session::Purpose;

/// Fewer changes than this are applied individually.
const SET_ROWS_MIN: usize = 4;

/// The unsent changes of the open transaction, by plan. All changes of one plan are of the same kind.
#[derive(Default)]
pub(super) struct PendingChanges {
    changes: BTreeMap<usize, Vec<Bytes>>,
    bytes: usize,
}

impl PendingChanges {
    /// Whether the plan has buffered changes of the same kind as `raw`.
    fn has_same_kind(&self, plan: usize, raw: &[u8]) -> bool {
        let first = self.changes.get(&plan).and_then(|changes| changes.first());
        first.is_some_and(|first| first.first() == raw.first())
    }

    /// The first plan that has buffered changes.
    pub(super) fn first_plan(&self) -> Option<usize> {
        self.changes.keys().next().copied()
    }

    /// Removes and returns the changes of a plan.
    pub(super) fn take(&mut self, plan: usize) -> Vec<Bytes> {
        let messages = self.changes.remove(&plan).unwrap_or_default();
        if self.changes.is_empty() {
            self.bytes = 0;
        }
        messages
    }
}

impl FastPath {
    /// Collects an update or a delete for which [`Plan::takes_sets`] holds.
    pub(super) fn collect_keyless(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        raw: &[u8],
    ) -> ApplyResult<()> {
        if !self.keyless.has_same_kind(plan, raw) {
            self.flush_keyless_before(pipeline, plan)?;
        }
        // A slice would keep its whole block of the spool in memory.
        self.keyless.changes.entry(plan).or_default().push(Bytes::copy_from_slice(raw));
        self.keyless.bytes += pending_bytes(&pipeline.plans[plan], raw);
        if self.keyless.bytes >= PENDING_BYTES_MAX { self.flush_all(pipeline) } else { Ok(()) }
    }

    /// Sends the collected changes that a change of this plan must not overtake.
    pub(super) fn flush_keyless_before(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
    ) -> ApplyResult<()> {
        let precedes =
            |earlier: &usize| pipeline.plans[*earlier].must_precede(&pipeline.plans[plan]);
        let due: Vec<usize> = self.keyless.changes.keys().copied().filter(precedes).collect();
        due.into_iter().try_for_each(|plan| self.flush_keyless(pipeline, plan))
    }

    pub(super) fn flush_keyless(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
    ) -> ApplyResult<()> {
        // The batch may hold earlier inserts into the same table.
        self.flush_batch(pipeline)?;
        let messages = self.keyless.take(plan);
        let described = &pipeline.plans[plan];
        let set = (messages.len() >= SET_ROWS_MIN).then(|| ChangeSet::new(described, &messages));
        let Some(Some(set)) = set else {
            return messages.iter().try_for_each(|raw| {
                self.send_one(pipeline, plan, &pipeline.input.decode_change(raw)?)
            });
        };
        drop(messages);
        let sql = sql::apply_set(described, &set, false);
        let parameters = set.parameters();
        if described.has_user_code() {
            return execute_as_owner(pipeline, plan, &sql, &parameters, Purpose::Other);
        }
        // The duration of the scan depends on the table's size, so the row timeout does not apply.
        pipeline.session.limit_statements(0)?;
        pipeline.session.prepare("", &sql)?;
        pipeline.session.execute("", &parameters, Purpose::Call)?;
        Ok(pipeline.session.restore_timeout()?)
    }
}
