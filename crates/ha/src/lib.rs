//! High availability: which node is the primary, until when it accepts writes, and how another node takes over.
//!
//! **Layers:** `failover` ← `abandoned` · `lease` · `switchover`

pub mod abandoned;
pub mod failover;
pub mod lease;
pub mod switchover;
