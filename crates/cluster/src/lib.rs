//! The foundation of every agent component: mutual TLS, connections to peers, gossip, Raft, the local PostgreSQL
//! server and the HTTP listeners.
//!
//! A component is a module or a crate with the same structure: its root file (purpose, where it runs, its invariant;
//! `Config`, `Handle`, `new`), `task.rs` (its loop) and `api.rs` (its routes and their JSON). See [`component`].
//!
//! **Layers:** `audit` · `config_section` · `identity` · `metrics` · `os` ← `runtime` ← `component` ← `tls` ←
//! `http` ← `postgres` ← `peers` ← `duplicate_agent` · `gossip` · `raft` · `relocation` ←
//! `handles` · `lock_service` · `maintenance_service` · `members` · `replication_service` · `shard_service` ←
//! `transaction_service` ← `database_service`

pub mod audit;
pub mod component;
pub mod config_section;
pub mod database_service;
pub mod duplicate_agent;
pub mod gossip;
pub mod handles;
pub mod http;
pub mod identity;
pub mod lock_service;
pub mod maintenance_service;
pub mod members;
pub mod metrics;
pub mod os;
pub mod peers;
pub mod postgres;
pub mod raft;
mod relocation;
pub mod replication_service;
pub mod runtime;
pub mod shard_service;
pub mod tls;
pub mod transaction_service;
