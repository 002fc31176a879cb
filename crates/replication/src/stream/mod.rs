//! Spools on their way between agents: handed out to peers, and received from them.

pub(crate) mod fetch;
pub(crate) mod serve;
