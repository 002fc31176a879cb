//! **Tries.** The three-node fixture, faults, load, benchmarks and the style checks; nothing but tests depends on it.
//!
//! A cluster test begins with [`binary`] and [`Binary::cluster`]: real agents and real PostgreSQL servers on ports
//! that are free, laid out in a directory of their own, ended when the [`Cluster`] is dropped or the process dies.
//! The methods of [`Cluster`] and [`Node`] panic with what was tried, where, and why it failed: they are the
//! assertions of a test. The `try_` methods return the error instead.

pub mod bench;
pub mod binary;
pub mod causality;
pub mod chaos;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod differential;
pub mod digest;
pub mod disk;
pub mod eventually;
pub mod failover;
pub mod firewall;
pub mod history;
pub mod http;
mod kept;
pub mod load;
pub mod machines;
pub mod mirror;
pub mod monitoring;
mod native;
pub mod neighbors;
pub mod node;
pub mod outages;
pub mod parallel_apply;
pub mod place;
pub mod ports;
pub mod postgres;
pub mod process;
pub mod reach;
pub mod reaper;
pub mod regress;
pub mod s3;
pub mod shared;
pub mod sim;
pub mod template;
pub mod tidy;
pub mod transactions;
pub(crate) mod turns;
mod update;
pub mod warehouses;

pub use binary::{Binary, binary};
pub use cluster::Cluster;
pub use eventually::{eventually, try_eventually};
pub use node::{HttpPort, Node};
pub use shared::Shared;

/// The seed of randomized tests: `SYNAPSEDB_TEST_SEED`, or 1.
///
/// # Panics
/// If the variable is not a number.
pub fn seed() -> u64 {
    let given = std::env::var("SYNAPSEDB_TEST_SEED");
    given.map_or(1, |seed| seed.parse().expect("SYNAPSEDB_TEST_SEED must be a number"))
}
