//! The SynapseDB agent, one process for each PostgreSQL server, and its command line.
//!
//! [`node`] creates the components of the other crates and connects them, in dependency order.
//!
//! **Layers:** `node` ← `cli`

pub mod cli;
pub mod node;
