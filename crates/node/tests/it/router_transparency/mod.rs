//! Transaction pooling is not to be seen: what a session sets, makes or holds is there in its next transaction and
//! nowhere else, and everything that a server says is said as a server says it.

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
