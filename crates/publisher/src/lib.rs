//! Gets local commits into the spools of all nodes: [`publish`] decodes the WAL, [`stream`] transfers the spools, and
//! [`durability`] decides when a commit is acknowledged. [`globals`] polls for the changes that fire no event trigger.
//!
//! **Layers:** `installed` · `durability` · `globals` ← `publish` · `stream`

pub mod durability;
pub mod globals;
pub mod installed;
pub mod publish;
pub mod stream;
