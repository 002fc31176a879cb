//! Determines which rows of partially stored tables a statement needs, and rewrites it for a node that lacks some.
//! It performs no I/O. PostgreSQL plans and executes every part, through the functions of `shard_reads.sql` and
//! `shard_writes.sql`.
//!
//! A statement is first analyzed with the router's catalog. Unless it has one of the forms of [`Analysis::needs_plan`],
//! the server then resolves its names and conditions. What is not understood widens the selection of rows or is
//! refused, and the server rejects every read that the [`Permit`] does not cover.
//!
//! **Layers:** `collation` · `parameters` · `refusal` ← `encoding` · `expression` · `names` · `tokens` ← `scope` ←
//! `grouping` · `origins` · `plan` · `system_columns` ← `references` · `pushdown` ← `aliases` · `queue` ·
//! `restriction` ← `analysis` ← `cache` · `resolution` · `rewrite` · `unguarded` ← `permit`

mod aliases;
mod analysis;
mod cache;
mod collation;
mod encoding;
mod expression;
mod grouping;
mod names;
mod origins;
mod parameters;
mod permit;
mod plan;
mod pushdown;
mod queue;
mod references;
mod refusal;
mod resolution;
mod restriction;
mod rewrite;
mod scope;
mod system_columns;
#[cfg(test)]
mod tests;
mod tokens;
mod unguarded;

pub use analysis::{Analysis, Needs};
pub use cache::Cache;
pub use encoding::Encoding;
pub use parameters::{Parameter, Parameters};
pub use permit::Permit;
pub use refusal::Refusal;
pub use resolution::PlanRequest;
pub use restriction::{Agreement, Circumstances};
pub use rewrite::Execution;
pub use unguarded::{Unguarded, check_fast_path, check_replication, preceding_check};
