//! Bounds the values that a failed primary can have generated, by the amount of WAL that it has written.
//!
//! Logical decoding omits sequences. However, `nextval()` writes a WAL record for every few values, and that record
//! precedes the commit of every transaction that uses one of them. The distance from the primary's last complete check
//! to its last replicated commit therefore limits how far any sequence has advanced, wherever the values were stored.

use super::allocation::{Allocation, ReservationKind};

/// `nextval()` writes a WAL record after at most this many values, in addition to those that it caches.
const VALUES_PER_RECORD: u64 = 32;
/// A lower bound for the size of that record.
const RECORD_BYTES_MIN: u64 = 96;
/// Beyond two rounds of blocks, a failover skips at most one in this many values of a sequence.
const SKIPPED_FRACTION: i128 = 128;

/// The most values that `nextval()` can generate while the server writes `wal_bytes`.
pub fn values_max(cache: u64, wal_bytes: u64) -> u64 {
    (wal_bytes / RECORD_BYTES_MIN + 2).saturating_mul(cache.saturating_add(VALUES_PER_RECORD))
}

impl Allocation<'_> {
    /// The last value that a failed primary can have used, if it has generated at most `values` since its last
    /// complete check. `None` if the sequence cannot afford to skip that many.
    pub fn last_possible(&self, values: u64) -> Option<i64> {
        let (layout, definition) = (&self.layout, self.layout.definition);
        let step = i128::from(definition.increment);
        let total = (i128::from(layout.end()) - i128::from(definition.start)) / step;
        if layout.has_few_values() || i128::from(values) > total / SKIPPED_FRACTION {
            return None;
        }
        let runs = self.reservations.iter().filter(|known| known.kind == ReservationKind::Run);
        let known = runs.map(|run| run.upto).chain((!self.is_exhausted()).then(|| self.used()));
        let known = known.fold(definition.start, |a, b| if layout.is_past(a, b) { a } else { b });
        // The primary's first run may be unannounced, and so may one move across the blocks of the other members.
        let blocks = i128::from(layout.shares) + i128::try_from(self.cluster.members.len()).ok()?;
        let skipped = (blocks * layout.length + i128::from(values)) * step;
        let last =
            (i128::from(known) + skipped).clamp(definition.min.into(), definition.max.into());
        i64::try_from(last).ok()
    }
}
