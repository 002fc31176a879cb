//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const SCHEMA: Script = ("schema synapsedb", include_str!("schema.sql"));
pub const NODE_TREES: Script = ("the matching of node trees", include_str!("node_trees.sql"));
pub const ROUTINE_SOURCES: Script =
    ("the sources of routines", include_str!("routine_sources.sql"));
pub const OPERATORS: Script = ("the operators of keys", include_str!("operators.sql"));
pub const CALLER: Script = ("the identification of callers", include_str!("caller.sql"));
pub const GAPS: Script = ("the gaps", include_str!("gaps.sql"));
pub const DIFFERENCES: Script = ("the results of verification", include_str!("differences.sql"));
pub const USER_CODE: Script = ("the detection of user code", include_str!("user_code.sql"));
pub const DEFINITION_LOCK: Script =
    ("the lock on definitions", include_str!("definition_lock.sql"));
pub const KEY_EQUALITY: Script = ("the equality of keys", include_str!("key_equality.sql"));
pub const AS_OWNER: Script = ("the owner functions", include_str!("as_owner.sql"));
pub const ADMIN: Script = ("the administrator", include_str!("admin.sql"));
pub const ABORTED_BACKENDS: Script =
    ("the termination of backends", include_str!("aborted_backends.sql"));
pub const INTERNAL_TABLES: Script =
    ("the protection of internal tables", include_str!("internal_tables.sql"));
pub const POLICY: Script = ("the policies", include_str!("policy.sql"));
pub const VECTORS: Script = ("the vector distance functions", include_str!("vectors.sql"));
pub const STARTUP_ROLE_SETTINGS: Script =
    ("the settings of roles", include_str!("startup_role_settings.sql"));
pub const STARTUP_CLEANUP: Script =
    ("the removal of obsolete objects", include_str!("startup_cleanup.sql"));
