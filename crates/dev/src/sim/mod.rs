//! Simulates a cluster of pure nodes, without servers, disks or clocks. Its rules are checked against every small
//! history, and in a seeded world with lost, delayed and reordered messages, partitions, crashes and wrong clocks.

mod chance;
#[cfg(test)]
mod exhaustive;
pub mod failover;
pub mod model;
pub mod node;
#[cfg(test)]
mod plain;
pub mod replica;
#[cfg(test)]
mod shards;
pub mod statement;
#[cfg(test)]
mod tests;
pub mod world;

pub use chance::Chance;
pub use world::{Config, Report, run};
