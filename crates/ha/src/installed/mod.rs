//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const SCHEDULERS: Script = ("the guards of schedulers", include_str!("schedulers.sql"));
pub const STARTUP_SCHEDULERS: Script =
    ("the guards of schedulers", "select synapsedb.guard_cron()");
