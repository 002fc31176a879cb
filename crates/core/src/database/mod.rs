//! The rules for *additional databases*: the replicated databases other than the cluster's main database.

pub mod capacity;
pub mod commits;
pub mod lag;
pub mod reconcile;
mod registry;
#[cfg(test)]
mod tests;

pub use registry::{Change, Database, DatabaseId, DatabasePositions, Databases};
