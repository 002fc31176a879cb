//! Sharding: the shard of a key, the owners and replicas of the shards, and the choice of keys.

pub mod balance;
pub mod key;
mod map;
pub mod placement;
pub mod schema;
mod set;
pub mod suggest;

pub use map::{Change, ShardMap, Transfer};
pub use set::{COUNT, Shard, ShardSet, Votes};
