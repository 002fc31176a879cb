//! The safety and progress properties. They use the model's own records, and never a branch's state.

use synapsedb_core::two_phase::Status;

use crate::model::Model;
use crate::scenario::{R, T, U};
use crate::world::{Violation, World, has};

pub fn require(holds: bool, violation: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(violation) }
}

/// Records that the log, a server or the client has observed an outcome.
pub fn observe(world: &mut World, t: usize, is_committed: bool) -> Result<(), Violation> {
    let first = *world.transactions[t].is_committed.get_or_insert(is_committed);
    require(first == is_committed, Violation::TwoOutcomes)
}

/// Checks the invariants that must hold in every state.
pub fn check_safety(model: &Model, world: &World) -> Result<(), Violation> {
    if model.scenario.updates_row && world.transactions.iter().all(|t| t.is_committed == Some(true))
    {
        require(has(world.read[T], R) || has(world.read[R], T), Violation::LostUpdate)?;
    }
    for node in &world.nodes {
        require(node.prepared & node.committed == 0, Violation::PreparedAfterCommit)?;
        for write in [T, R, U] {
            if has(node.committed, write) && model.updates_row(write) {
                require(node.heads & world.read[write] == 0, Violation::LaterWriteAtRisk)?;
            }
        }
    }
    Ok(())
}

/// Checks the invariants that must hold in every state in which nothing more is certain to happen, even if all messages
/// in the network are lost.
pub fn check_progress(model: &Model, world: &World) -> Result<(), Violation> {
    let survivors = || world.nodes.iter().filter(|node| !node.is_lost);
    let is_busy = survivors().any(|node| node.prepared != 0 || node.statements != [None; 2])
        || world.transactions.iter().any(|t| t.coordinator.is_some());
    require(!is_busy, Violation::Stuck)?;
    for (t, transaction) in world.transactions.iter().enumerate() {
        let is_committed = transaction.is_committed == Some(true);
        let is_atomic = survivors().all(|node| has(node.committed, t) == is_committed);
        require(is_atomic, Violation::PartialCommit)?;
    }
    let first = survivors().next().unwrap();
    let is_equal = survivors().all(|n| (n.heads, n.positions) == (first.heads, first.positions));
    require(is_equal, Violation::Diverged)?;
    if !model.scenario.lossy {
        // A local update is a third conflicting transaction, which can defeat both global transactions.
        require(first.committed != 0, Violation::NoWinner)?;
    }
    if model.scenario.pruning {
        let log = model.logs.get(world.log);
        let is_needed = |gid| match log.status(gid) {
            Status::Committed(commit) => !commit.substitutes.is_empty() && survivors().count() < 3,
            _ => false,
        };
        require(log.decided().all(is_needed), Violation::NotPruned)?;
    }
    Ok(())
}
