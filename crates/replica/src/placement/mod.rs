//! Partially stored tables in the replication stream. Every node receives all changes, and writes those of its shards.

pub mod control;
pub mod filter;
