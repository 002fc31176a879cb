//! Transaction pooling is transparent: what a session sets, creates or holds exists in its next transaction and in no
//! other session, and every response is the same as a server's.

mod applications;
mod catalog;
mod effects;
mod endpoint_markers;
mod login;
mod markers;
mod own;
mod protocol;
mod random;
pub mod script;
mod sessions;
mod state;
mod statements;
mod three_agents;
pub mod wire;
