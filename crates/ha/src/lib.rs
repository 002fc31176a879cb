//! High availability: which node is the primary, until when it accepts writes, and how another node takes over.
//!
//! **Layers:** `installed` ·
//! `failover` ← `dependencies` ← `abandoned` · `lease` · `schedulers` · `slot_node` · `switchover`

pub mod abandoned;
mod dependencies;
pub mod failover;
pub mod installed;
pub mod lease;
pub mod schedulers;
pub mod slot_node;
pub mod switchover;

pub use dependencies::Dependencies;
