//! Buffers updates and deletes on tables without a primary key until they are applied as sets.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::plan::Plan;

/// How many bytes of changes are collected at most. Applying them takes several times as much memory.
pub(crate) const PENDING_BYTES_MAX: usize = 16 << 20;
/// What a value counts in addition to its size.
const VALUE_OVERHEAD_BYTES: usize = 4;

/// The changes of the open transaction that have not been sent yet, by plan. Those of a plan are of one kind.
#[derive(Default)]
pub(crate) struct PendingChanges {
    changes: BTreeMap<usize, Vec<Bytes>>,
    bytes: usize,
}

impl PendingChanges {
    /// Whether the plan has buffered changes of the same kind as `raw`.
    pub(super) fn has_same_kind(&self, plan: usize, raw: &[u8]) -> bool {
        let first = self.changes.get(&plan).and_then(|changes| changes.first());
        first.is_some_and(|first| first.first() == raw.first())
    }

    /// Buffers a change of `plans[plan]`.
    pub(super) fn push(&mut self, plans: &[Plan], plan: usize, raw: &[u8]) {
        // A slice would keep its whole block of the spool in memory.
        self.changes.entry(plan).or_default().push(Bytes::copy_from_slice(raw));
        self.bytes += pending_bytes(&plans[plan], raw);
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= PENDING_BYTES_MAX
    }

    /// The plans that have buffered changes.
    pub(super) fn plans(&self) -> impl Iterator<Item = usize> {
        self.changes.keys().copied()
    }

    /// The first of [`Self::plans`].
    pub(super) fn first_plan(&self) -> Option<usize> {
        self.plans().next()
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

/// What a collected change counts towards [`PENDING_BYTES_MAX`].
pub(crate) fn pending_bytes(plan: &Plan, raw: &[u8]) -> usize {
    raw.len() + VALUE_OVERHEAD_BYTES * plan.width()
}
