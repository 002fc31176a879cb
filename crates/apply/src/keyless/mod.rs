//! Updates and deletes on tables without a primary key.
//!
//! Such a row is identified by all its values, which takes a scan of the table unless an index helps. The changes of a
//! transaction are therefore collected, and applied as a set with one scan.

mod pending;
mod set;
pub(super) mod sql;

use synapsedb_core::change::Change;

use super::plan::Plan;
use super::session::Purpose;
use super::worker::{ApplyResult, ApplyWorker};
pub(super) use pending::{PENDING_BYTES_MAX, PendingChanges, pending_bytes};
pub(super) use set::ChangeSet;

/// Fewer changes than this are applied individually.
const SET_ROWS_MIN: usize = 4;

impl ApplyWorker<'_> {
    /// Collects an update or a delete for which [`Plan::takes_sets`] holds.
    pub(super) fn collect_keyless(&mut self, plan: usize, raw: &[u8]) -> ApplyResult<()> {
        if !self.keyless.has_same_kind(plan, raw) {
            self.flush_keyless_before(plan)?;
        }
        self.keyless.push(&self.plans, plan, raw);
        if self.keyless.is_full() { self.flush_all() } else { Ok(()) }
    }

    /// Sends the collected changes that a change of this plan must not overtake.
    pub(super) fn flush_keyless_before(&mut self, plan: usize) -> ApplyResult<()> {
        let precedes = |earlier: &usize| self.plans[*earlier].must_precede(&self.plans[plan]);
        let due: Vec<usize> = self.keyless.plans().filter(precedes).collect();
        due.into_iter().try_for_each(|plan| self.flush_keyless(plan))
    }

    /// Sends everything that has been collected of the open transaction.
    pub(super) fn flush_all(&mut self) -> ApplyResult<()> {
        self.flush_other_shards()?;
        while let Some(plan) = self.keyless.first_plan() {
            self.flush_keyless(plan)?;
        }
        self.flush_batch()
    }

    fn flush_keyless(&mut self, plan: usize) -> ApplyResult<()> {
        // It may hold earlier inserts into the same table.
        self.flush_batch()?;
        let messages = self.keyless.take(plan);
        let described = &self.plans[plan];
        let set = (messages.len() >= SET_ROWS_MIN).then(|| ChangeSet::new(described, &messages));
        let Some(Some(set)) = set else {
            return messages.iter().try_for_each(|raw| self.one(plan, &self.decode_change(raw)?));
        };
        drop(messages);
        let sql = sql::apply_set(described, &set);
        let parameters = set.parameters();
        if described.has_user_code() {
            return self.execute_as_owner(plan, &sql, &parameters, Purpose::Other);
        }
        // The scan takes as long as the table is large, which says nothing about any row.
        self.session.limit_statements(0)?;
        self.session.prepare("", &sql)?;
        self.session.execute("", &parameters, Purpose::Call)?;
        Ok(self.session.limit_statements(self.recent.node.config.row_timeout_ms)?)
    }
}

impl Plan {
    /// Whether its collected changes must be applied before a change of `next`: the table is the same, or user code
    /// could observe the order.
    pub(super) fn must_precede(&self, next: &Self) -> bool {
        self.digest == next.digest || self.has_user_code() || next.has_user_code()
    }

    /// Whether the change can be applied as part of a set: it carries the whole old row, and no trigger observes it.
    pub(super) fn takes_sets(&self, change: &Change<'_>) -> bool {
        let is_whole = |row: &[_]| row.len() == self.width();
        !self.has_versions()
            && !self.fires
            && !self.changes_unassigned(change)
            && !self.renumbers(change)
            && self.columns.iter().all(|column| column.key || column.gone)
            && self.columns.iter().any(|column| column.updatable())
            && set::rows(change).is_some_and(|(old, new)| is_whole(old) && new.is_none_or(is_whole))
    }
}
