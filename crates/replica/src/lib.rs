//! The state of one replicated database on this node, which the publisher, the apply workers, verification and
//! two-phase commit share: positions, terms, the conflict history and unfinished global transactions. This crate also
//! prepares the database for replication.
//!
//! **Layers:** `catalog_writes` ← `installed` · `installation` · `queries` · `server_errors` · `placement` ·
//! `user_message` · `writer_settings` · `config` ← `retry_limit` · `this_node` ← `global` ← `terms` ← `recent` ←
//! `guard` ← `bootstrap`

pub mod bootstrap;
pub mod catalog_writes;
pub mod config;
pub mod global;
pub mod guard;
pub mod installation;
pub mod installed;
pub mod placement;
pub mod queries;
pub mod recent;
pub mod retry_limit;
pub mod server_errors;
pub mod terms;
pub mod this_node;
pub mod user_message;
pub mod writer_settings;
