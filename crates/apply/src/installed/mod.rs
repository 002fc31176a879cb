//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const SKIPPED_CHECKS: Script = ("the skipping of checks", include_str!("skipped_checks.sql"));
pub const PENDING_DDL: Script = ("the queue of concurrent DDL", include_str!("pending_ddl.sql"));
pub const PREFETCH: Script = ("the lookups for prefetching", include_str!("prefetch.sql"));
pub const VERIFIED_PROGRESS: Script =
    ("the verified apply progress", include_str!("verified_progress.sql"));
