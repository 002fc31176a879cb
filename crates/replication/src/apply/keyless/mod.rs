//! Updates and deletes on tables without a primary key.
//!
//! Such a row is identified by all its values, which takes a scan of the table unless an index helps. The changes of a
//! transaction are therefore collected, and applied as a set with one scan.

mod set;
pub(super) mod sql;

use std::collections::BTreeMap;

use bytes::Bytes;
use synapsedb_core::change::Change;

use super::lane::{Lane, Step};
use super::plan::Plan;
use super::session::Purpose;
pub(super) use set::ChangeSet;

/// Fewer changes than this are applied individually.
const SET_ROWS_MIN: usize = 4;
/// How many bytes of changes are collected at most. Applying them takes several times as much memory.
pub(super) const PENDING_BYTES_MAX: usize = 16 << 20;
/// What a value counts in addition to its size.
const VALUE_OVERHEAD_BYTES: usize = 4;

/// The changes of the open transaction that have not been sent yet, by plan. Those of a plan are of one kind.
#[derive(Default)]
pub(super) struct Pending {
    changes: BTreeMap<usize, Vec<Bytes>>,
    bytes: usize,
}

/// What a collected change counts towards [`PENDING_BYTES_MAX`].
pub(super) fn pending_bytes(plan: &Plan, raw: &[u8]) -> usize {
    raw.len() + VALUE_OVERHEAD_BYTES * plan.width()
}

impl Lane<'_> {
    /// Collects an update or a delete for which [`Plan::takes_sets`] holds.
    pub(super) fn collect_keyless(&mut self, plan: usize, raw: &[u8]) -> Step<()> {
        let first = self.keyless.changes.get(&plan).and_then(|changes| changes.first());
        if first.is_none_or(|first| first.first() != raw.first()) {
            self.flush_keyless_before(plan)?;
        }
        // A slice would keep its whole block of the spool in memory.
        self.keyless.changes.entry(plan).or_default().push(Bytes::copy_from_slice(raw));
        self.keyless.bytes += pending_bytes(&self.plans[plan], raw);
        if self.keyless.bytes >= PENDING_BYTES_MAX { self.flush_all() } else { Ok(()) }
    }

    /// Sends the collected changes that a change of this plan must not overtake.
    pub(super) fn flush_keyless_before(&mut self, plan: usize) -> Step<()> {
        let precedes = |earlier: &usize| self.plans[*earlier].must_precede(&self.plans[plan]);
        let due: Vec<usize> = self.keyless.changes.keys().copied().filter(precedes).collect();
        due.into_iter().try_for_each(|plan| self.flush_keyless(plan))
    }

    /// Sends everything that has been collected of the open transaction.
    pub(super) fn flush_all(&mut self) -> Step<()> {
        while let Some(plan) = self.keyless.changes.keys().next().copied() {
            self.flush_keyless(plan)?;
        }
        self.flush_batch()
    }

    fn flush_keyless(&mut self, plan: usize) -> Step<()> {
        // It may hold earlier inserts into the same table.
        self.flush_batch()?;
        let messages = self.keyless.changes.remove(&plan).unwrap_or_default();
        if self.keyless.changes.is_empty() {
            self.keyless.bytes = 0;
        }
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
        self.limit_statements(0)?;
        self.session.prepare("", &sql)?;
        self.session.execute("", &parameters, Purpose::Call)?;
        self.limit_statements(self.recent.node.config.row_timeout_ms)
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
            && self.columns.iter().all(|column| column.key || column.gone)
            && self.columns.iter().any(|column| column.updatable())
            && set::rows(change).is_some_and(|(old, new)| is_whole(old) && new.is_none_or(is_whole))
    }
}
