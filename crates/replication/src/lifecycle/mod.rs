//! The lifecycle of this node's data: bootstrap, seeding from another node, the startup safety check, major version
//! upgrades, and removal from the cluster.

pub(crate) mod bootstrap;
pub(crate) mod catalog;
pub(crate) mod guard;
pub mod installation;
pub(crate) mod removal;
pub mod seed;
pub mod upgrade;
