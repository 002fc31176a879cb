//! A seeded simulation of failover: leases, takeovers, orphans and incomplete nodes.
//!
//! The decisions come from `synapsedb_core`. The code around them is a model of the agent, and each file names the part
//! that it models. Direct writes, shards, two-phase commit, membership changes and term pruning are not modeled.

mod config;
mod data;
mod detector;
mod faults;
mod gaps;
mod invariants;
mod lease;
mod network;
mod node;
mod orphans;
mod raft;
mod replication;
mod report;
mod router;
mod takeover;
#[cfg(test)]
mod tests;
mod world;

use std::ops::Range;

pub use config::{Config, Rule};
pub use report::{Event, Invariant, Report, Violation};

/// Simulates one cluster for each seed, and adds up their events.
///
/// # Errors
/// An invariant is violated.
pub fn run(seeds: Range<u64>, config: Config) -> Result<Report, Violation> {
    let mut report = Report::default();
    for seed in seeds {
        let mut world = world::World::new(seed, config);
        world.run_with_faults()?;
        world.heal()?;
        report.merge(&world.report);
    }
    Ok(report)
}
