//! Transfers spools between agents: serves them to peers and fetches them from peers.

pub mod fetch;
pub mod serve;
