//! Global deadlock detection: merges the waits of all nodes into one graph, and chooses the transactions to abort.
//!
//! 1. Every node describes its waits in a [`Report`].
//! 2. [`Graph::merge`] combines the reports. A [`Wait`] ends when enough of its blockers have finished, because a
//!    coordinator needs only a quorum of votes. A cycle is therefore not always a deadlock.
//! 3. The nodes do not report at the same instant, so a single graph can contain a cycle that never existed.
//!    [`Graph::confirmed_by`] keeps the waits that lasted from one collection to the next.
//! 4. [`Graph::deadlocks`] removes everything that can finish (graph reduction), and chooses one victim per deadlock.
//!
//! A new kind of wait needs a [`WaitKind`], a field of [`Report`] and a step of the merge. The reduction treats all
//! kinds alike.

mod components;
mod description;
mod graph;
mod merge;
mod reduction;
mod report;
#[cfg(test)]
mod tests;

pub use self::description::Description;
pub use self::graph::{Graph, Vertex, Wait, WaitKind};
pub use self::reduction::{Deadlock, Victim};
pub use self::report::{
    Backend, BackendKind, BackendWait, BranchState, CommitQuorum, DdlBlocker, DdlWait, LockSession,
    LockWait, Report, StreamWait,
};
