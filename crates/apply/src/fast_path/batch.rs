//! Collects consecutive changes that can be sent as one statement.

use std::collections::HashSet;

use bytes::Bytes;
use synapsedb_core::history::Digest;

use crate::plan::shape::Shape;

/// The size at which a batch is full.
const BYTES_MAX: usize = 1 << 20;

/// Consecutive changes of one shape to different rows of one table.
#[derive(Default)]
pub(super) struct Batch {
    plan: usize,
    /// The shape of the statement for many rows.
    shape: Shape,
    changes: Vec<Bytes>,
    bytes: usize,
    /// The rows that are updated or deleted.
    rows: HashSet<Digest>,
}

impl Batch {
    /// Whether a change can join the batch. If not, the batch must be sent first.
    pub(super) fn accepts(
        &self,
        plan: usize,
        shape: &Shape,
        row: Option<Digest>,
        rows_max: usize,
    ) -> bool {
        let is_full = self.changes.len() >= rows_max || self.bytes >= BYTES_MAX;
        let repeats_row = row.is_some_and(|row| self.rows.contains(&row));
        !is_full && !repeats_row && self.plan == plan && self.shape == *shape
    }

    /// Adds a change to a batch that accepts the change or is empty.
    pub(super) fn push(&mut self, plan: usize, shape: Shape, row: Option<Digest>, raw: Bytes) {
        (self.plan, self.shape) = (plan, shape);
        self.bytes += raw.len();
        self.rows.extend(row);
        self.changes.push(raw);
    }

    /// Empties the batch, and returns its plan, shape and messages.
    pub(super) fn take(&mut self) -> (usize, Shape, Vec<Bytes>) {
        let Self { plan, shape, changes, .. } = std::mem::take(self);
        (plan, shape, changes)
    }
}
