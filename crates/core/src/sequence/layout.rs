//! The division of a sequence into blocks, and the owner of each block.

use crate::ids::NodeId;

/// The default number of shares into which values are divided: the maximum number of nodes in a cluster.
pub const SHARES: u16 = NodeId::SLOTS;

/// The maximum number of values in a block.
const BLOCK_MAX: i128 = 65_536;

/// The minimum number of blocks per share. A shorter sequence cannot be divided.
const ROUNDS_MIN: i128 = 4;

/// The minimum number of values in a block.
const BLOCK_MIN: i128 = 8;

/// A sequence with fewer rounds of blocks is short.
const SHORT_ROUNDS: i64 = 1024;

/// DDL warns of a sequence with fewer rounds of blocks (`synapsedb.report_sequence_limits`), and routers wait for its
/// reservations (`short sequence` in the catalog of effects).
const FEW_ROUNDS: i128 = 16;

/// A sequence as it was declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Definition {
    /// `START`.
    pub start: i64,
    /// `INCREMENT BY`; negative for a descending sequence, never zero.
    pub increment: i64,
    /// `MINVALUE`.
    pub min: i64,
    /// `MAXVALUE`.
    pub max: i64,
    /// `CYCLE`.
    pub cycle: bool,
}

/// The blocks of a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    pub(super) definition: Definition,
    /// The number of values in a block.
    pub(super) length: i128,
    pub(super) shares: i64,
    pub(super) creator: NodeId,
}

impl Layout {
    /// The blocks of a sequence, or `None` if it cannot be divided: it is too short, or it cycles and so repeats its
    /// values anyway.
    pub fn new(definition: Definition, shares: u16, creator: NodeId) -> Option<Self> {
        let Definition { start, increment, min, max, cycle } = definition;
        let end = if increment > 0 { max } else { min };
        let step = i128::from(increment.unsigned_abs()).max(1);
        let numbers = (i128::from(end) - i128::from(start)).abs() / step + 1;
        let length = (numbers / (i128::from(shares) * ROUNDS_MIN)).min(BLOCK_MAX);
        let fits = !cycle && increment != 0 && length >= BLOCK_MIN && (min..=max).contains(&start);
        fits.then_some(Self { definition, length, shares: i64::from(shares), creator })
    }

    /// The position of a node's share in each round.
    pub fn share(&self, node: NodeId) -> i64 {
        // Count backward from the end of the round, so that in a small cluster unused shares follow the first blocks.
        let node = i64::from(node.slot());
        let creator = i64::from(self.creator.slot());
        match node {
            _ if node == creator => 0,
            _ if node == self.shares => self.shares - creator,
            _ => self.shares - node,
        }
    }

    /// The block that contains a value.
    pub fn block_of(&self, number: i64) -> i64 {
        let way = i128::from(number) - i128::from(self.definition.start);
        let step = i128::from(self.definition.increment);
        let ordinal = (way * step.signum()).div_euclid(step.abs());
        i64::try_from(ordinal.div_euclid(self.length)).unwrap_or(i64::MAX)
    }

    /// The first value of a block; `None` beyond the end of the sequence.
    pub fn first(&self, block: i64) -> Option<i64> {
        let step = i128::from(self.definition.increment) * self.length;
        let first = i128::from(self.definition.start) + i128::from(block) * step;
        let within = |number: &i64| (self.definition.min..=self.definition.max).contains(number);
        i64::try_from(first).ok().filter(within)
    }

    /// The last value of a block, or of the sequence.
    pub(super) fn last(&self, block: i64) -> i64 {
        let step = i128::from(self.definition.increment) * self.length;
        let next = i128::from(self.definition.start) + (i128::from(block) + 1) * step;
        let last = next - i128::from(self.definition.increment);
        let (min, max) = (self.definition.min.into(), self.definition.max.into());
        i64::try_from(last.clamp(min, max)).unwrap_or(self.definition.max)
    }

    /// The value after which a run is about to end.
    pub fn watch(&self, (low, high): (i64, i64)) -> i64 {
        let margin =
            if self.block_of(high) > self.block_of(low) { self.length } else { self.length / 4 };
        let watch = i128::from(high) - margin * i128::from(self.definition.increment);
        i64::try_from(watch).unwrap_or(self.definition.start)
    }

    /// Whether the sequence cannot afford to skip a round of blocks in every switchover.
    pub fn is_short(&self) -> bool {
        self.block_of(self.end()) < self.shares * SHORT_ROUNDS
    }

    /// Whether a few failovers can skip all values of the sequence.
    pub fn has_few_values(&self) -> bool {
        let Definition { start, increment, .. } = self.definition;
        let steps = (i128::from(self.end()) - i128::from(start)) / i128::from(increment);
        steps + 1 < FEW_ROUNDS * i128::from(self.shares) * self.length
    }

    /// Whether some node has no block after that of the value.
    pub(super) fn is_in_last_round(&self, value: i64) -> bool {
        self.first(self.block_of(value).saturating_add(self.shares)).is_none()
    }

    /// The bound toward which the sequence advances.
    pub(super) fn end(&self) -> i64 {
        if self.definition.increment > 0 { self.definition.max } else { self.definition.min }
    }

    /// The value that follows, unless the sequence ends.
    pub(super) fn after(&self, value: i64) -> Option<i64> {
        value.checked_add(self.definition.increment).filter(|next| !self.is_past(*next, self.end()))
    }

    pub(super) fn before(&self, value: i64) -> i64 {
        value.saturating_sub(self.definition.increment)
    }

    /// Whether `number` comes after `other` in the sequence.
    pub fn is_past(&self, number: i64, other: i64) -> bool {
        (i128::from(number) - i128::from(other)) * i128::from(self.definition.increment.signum())
            > 0
    }

    pub(super) fn is_owned(&self, node: NodeId, block: i64) -> bool {
        self.share(node) == block.rem_euclid(self.shares)
    }
}
