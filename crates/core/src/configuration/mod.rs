//! The cluster configuration: the settings that Raft stores, the keys that it accepts, and the rollback of settings
//! with which a node does not start.
//!
//! **Layers:** `key` · `stored` ← `rollout`

pub mod key;
mod rollout;
mod stored;
#[cfg(test)]
mod tests;

pub use rollout::Rollout;
pub use stored::{Configuration, Rollback, Settings, assign, differing};
