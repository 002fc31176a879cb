//! The SynapseDB agent, one process for each PostgreSQL server, and its command line.
//!
//! [`node`] creates the components of the other crates and connects them, in dependency order.
//!
//! **Layers:** `build_info` ← `node` ← `cli`

mod build_info;
pub mod cli;
pub mod node;
