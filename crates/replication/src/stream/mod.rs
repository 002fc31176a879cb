//! Transfers spools between agents: serves them to peers and fetches them from peers.

pub(crate) mod fetch;
pub(crate) mod serve;
