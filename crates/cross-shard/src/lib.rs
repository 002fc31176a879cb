//! Determines which shards of partially stored tables a statement needs, and rewrites it for a node that lacks some.
//! It performs no I/O. PostgreSQL plans and executes every part, through the functions of `shard_reads.sql` and
//! `shard_writes.sql`.
//!
//! What is not understood widens the selection of rows or is refused; it never narrows a result.
//!
//! **Layers:** `parameters` · `refusal` ← `expression` ← `scope` · `system_columns` ← `references` ·
//! `pushdown` ← `analysis` ← `connections` · `definitions` · `rewrite`

mod analysis;
mod connections;
mod definitions;
mod expression;
mod parameters;
mod pushdown;
mod references;
mod refusal;
mod rewrite;
mod scope;
mod system_columns;
#[cfg(test)]
mod tests;

pub use analysis::{Analysis, Needs, is_definition};
pub use connections::{check_fast_path, check_replication};
pub use definitions::definition_check;
pub use parameters::{Parameter, Parameters};
pub use refusal::Refusal;
pub use rewrite::Execution;
