//! Updates and deletes on tables without a primary key.
//!
//! Such a row is identified by all its values, which takes a scan of the table unless an index helps. The changes of a
//! transaction are therefore collected, and applied as a set with one scan.

pub(crate) mod set;
pub(crate) mod sql;

use synapsedb_core::change::Change;

use super::Plan;

/// How many bytes of changes are collected at most. Applying them takes several times as much memory.
pub(crate) const PENDING_BYTES_MAX: usize = 16 << 20;
/// The memory that a value needs in addition to its size.
const VALUE_OVERHEAD_BYTES: usize = 4;

impl Plan {
    /// Whether this plan's collected changes must be applied before a change of `next`: the table is the same, or user
    /// code could observe the order.
    pub(crate) fn must_precede(&self, next: &Self) -> bool {
        self.digest == next.digest || self.has_user_code() || next.has_user_code()
    }

    /// Whether the change can be applied as part of a set: it carries the whole old row, and no trigger observes it.
    pub(crate) fn takes_sets(&self, change: &Change<'_>) -> bool {
        let is_whole = |row: &[_]| row.len() == self.width();
        !self.has_versions()
            && !self.has_triggers
            && !self.changes_unassigned(change)
            && !self.renumbers(change)
            && self.columns.iter().all(|column| column.key || column.dropped)
            && self.columns.iter().any(|column| column.updatable())
            && set::rows(change).is_some_and(|(old, new)| is_whole(old) && new.is_none_or(is_whole))
    }
}

/// The size that a collected change counts towards [`PENDING_BYTES_MAX`].
pub(crate) fn pending_bytes(plan: &Plan, raw: &[u8]) -> usize {
    raw.len() + VALUE_OVERHEAD_BYTES * plan.width()
}
