//! Operations on whole nodes and clusters: configuration, cluster directories, supervision of agents, seeding, restore
//! and major version upgrade.
//!
//! **Layers:** `layout` ← `config` · `supervisor` ← `remote_seed` · `restore` · `upgrade` ← `seed`

pub mod config;
pub mod layout;
pub mod remote_seed;
pub mod restore;
pub mod seed;
pub mod supervisor;
pub mod upgrade;
