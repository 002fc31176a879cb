//! The blocking client of the agents' HTTP API, for the command line and for operations on whole nodes.
//!
//! **Layers:** `http` · `progress` ← `api` · `health` ← `wait` ← `agents`

pub mod agents;
pub mod api;
pub mod health;
pub mod http;
pub mod progress;
pub mod wait;
