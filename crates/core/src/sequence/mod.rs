//! Allocates the values of a sequence to the nodes, so that no two nodes return the same value, while the sequence
//! keeps its declared start and increment on every node.
//!
//! The values are divided into *blocks*, which are allocated round-robin: each node has one of every `shares`
//! consecutive blocks. The node that created the sequence has the first block, so a primary that creates and fills a
//! table generates 1, 2, 3. Shares that belong to no member go to the primary, which uses the most values. Consecutive
//! blocks that one node can use form a *run*, within which the sequence advances without intervention.
//!
//! A node that is not the primary stays above the blocks that the primary has started to use. The values that it
//! generates after becoming the primary are therefore above all earlier values.
//!
//! That skips up to a round of blocks, of which a *short* sequence has few. In a switchover, the former primary
//! therefore hands the rest of its run over to the new primary.
//!
//! **Layers:** `layout` ← `allocation` ← `wal_bound`

mod allocation;
mod layout;
#[cfg(test)]
mod tests;
mod wal_bound;

pub use allocation::{Allocation, Cluster, LocalState, Plan, Reservation, ReservationKind, Run};
pub use layout::{Definition, Layout, SHARES};
pub use wal_bound::values_max;
