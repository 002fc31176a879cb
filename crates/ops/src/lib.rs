//! Operations on whole nodes and clusters: configuration, cluster directories, supervision of agents, seeding, restore
//! and major version upgrade.
//!
//! **Layers:** `installed` ←
//! `layout` · `server_control` ← `config` ← `client` · `log_rotation` · `membership` · `retained` · `workspace` ←
//! `omitted_shards` · `supervisor` ← `cluster_config` ← `doctor` · `remote_seed` · `restore` · `upgrade` · `voter` ←
//! `seed` ← `seed_source` ← `operations` · `activity` · `large_objects` · `work` · `certificates` ← `enrollment` ←
//! `join` · `part` · `set_address`

pub mod activity;
pub mod certificates;
pub mod client;
pub mod cluster_config;
pub mod config;
pub mod doctor;
pub mod enrollment;
pub mod installed;
pub mod join;
pub mod large_objects;
pub mod layout;
pub mod log_rotation;
pub mod membership;
mod omitted_shards;
pub mod operations;
pub mod part;
pub mod remote_seed;
pub mod restore;
mod retained;
pub mod seed;
pub mod seed_source;
pub mod server_control;
pub mod set_address;
pub mod supervisor;
pub mod upgrade;
mod voter;
pub mod work;
pub mod workspace;
