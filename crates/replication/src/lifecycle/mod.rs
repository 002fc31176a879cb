//! The lifecycle of this node's data: seeding from another node, major version upgrades, and removal from the cluster.

pub(crate) mod catalog;
pub mod removal;
pub mod reseed;
pub mod seed;
pub mod upgrade;
