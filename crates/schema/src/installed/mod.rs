//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const DDL_LOCK: Script = ("the global DDL lock", include_str!("ddl_lock.sql"));
pub const DRAIN: Script = ("the draining of writes", include_str!("drain.sql"));
pub const WRITE_BARRIER: Script = ("the write barriers", include_str!("write_barrier.sql"));
pub const DEFINITIONS: Script = ("the definitions of objects", include_str!("definitions.sql"));
pub const MIGRATIONS: Script = ("the history of migrations", include_str!("migrations.sql"));
