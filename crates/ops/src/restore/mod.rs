//! Recovers a backup to a point in time: as the new data of a node, in a temporary server, or for a standalone server.

pub mod multi_host;
pub(crate) mod node;
pub(crate) mod order;
mod plan;
mod recovery;
mod shards;
mod standalone;
pub mod target;
pub mod temporary;
mod unapplied;

pub use plan::{Plan, Target};
pub(crate) use recovery::{replay, set_agent_password};
pub use standalone::{Recovery, extract};
