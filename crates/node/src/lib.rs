//! **Does.** The SynapseDB agent: one process beside each PostgreSQL server, and the command line that runs it.
//!
//! A component is a folder with the same face: `mod.rs` (what it does, where it runs, its invariant; `Config`,
//! `Status`, `Handle`, `new`), `task.rs` (its loop), `api.rs` (its routes and their JSON). [`node`] wires them all on
//! one page, in the order in which they may know each other.
//!
//! **Layers:** `beat` · `data_runtime` · `files` · `identity` · `metrics` · `process` · `section` · `tasks` · `tcp` ←
//! `component` · `pid_file` · `watchdog` ←
//! `http` ← `planned` · `postgres` · `tls` ← `peers` ← `gossip` · `raft` · `twin` ←
//! `members` · `replication` ← `backup` · `failover` · `router` ← `abandoned` · `layout` · `lease` · `switchover` ←
//! `config` · `supervisor` ← `remote_seed` · `restore` · `upgrade` ← `seed` ← `node` ← `vote` ← `cli`

mod abandoned;
pub mod backup;
pub mod beat;
pub mod cli;
pub mod component;
pub mod config;
mod data_runtime;
pub mod failover;
mod files;
pub mod gossip;
pub mod http;
pub mod identity;
pub mod layout;
mod lease;
mod members;
pub mod metrics;
pub mod node;
pub mod peers;
pub mod pid_file;
mod planned;
pub mod postgres;
pub mod process;
pub mod raft;
mod remote_seed;
pub mod replication;
mod restore;
pub mod router;
mod section;
mod seed;
pub mod supervisor;
mod switchover;
pub mod tasks;
mod tcp;
pub mod tls;
mod twin;
mod upgrade;
mod vote;
mod watchdog;
