//! Partially stored tables in the replication stream. Every node receives all changes, and writes those of its shards.

pub(crate) mod control;
pub(crate) mod filter;
