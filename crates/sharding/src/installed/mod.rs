//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const PLACEMENT: Script = ("the placement of shards", include_str!("placement.sql"));
pub const SHARD_READS: Script = ("the reads of remote shards", include_str!("shard_reads.sql"));
pub const SHARD_WRITES: Script = ("the writes to remote shards", include_str!("shard_writes.sql"));
pub const FIRST_ROWS: Script = ("the borrowing of first rows", include_str!("first_rows.sql"));
pub const SHARD_ARCHIVE: Script =
    ("the archiving of remote shards", include_str!("shard_archive.sql"));
pub const SHARD_POLICIES: Script =
    ("the policies of remote shards", include_str!("shard_policies.sql"));
pub const SHARD_MOVES: Script = ("the moves of shards", include_str!("shard_moves.sql"));
pub const PLACEMENT_RULES: Script =
    ("the rules of partially stored tables", include_str!("placement_rules.sql"));
pub const SHARD_DEPENDENTS: Script =
    ("the dependents of partially stored tables", include_str!("shard_dependents.sql"));
pub const SHARD_DEFINITIONS: Script =
    ("the digests of those dependents", include_str!("shard_definitions.sql"));
pub const SHARD_GUARD: Script =
    ("the guards against unplanned reads", include_str!("shard_guard.sql"));
pub const SHARD_PLANS: Script = ("the resolution of names", include_str!("shard_plans.sql"));
pub const SHARD_VOTES: Script = ("the votes of shard owners", include_str!("shard_votes.sql"));
pub const COMMIT_GATE: Script = ("the commit gate", include_str!("commit_gate.sql"));
pub const DRAWN_VALUES: Script = ("the checks of serial keys", include_str!("drawn_values.sql"));
pub const SHARD_TRIGGERS: Script =
    ("the triggers of distributed tables", include_str!("shard_triggers.sql"));
pub const ROW_FORMATS: Script = ("the formats of remote rows", include_str!("row_formats.sql"));
pub const REMOTE_PARENTS: Script =
    ("the foreign keys to remote shards", include_str!("remote_parents.sql"));
pub const DDL_TRIALS: Script = ("the trial runs of DDL", include_str!("ddl_trials.sql"));
pub const TABLE_RULES: Script =
    ("the validation of partially stored tables", include_str!("table_rules.sql"));
pub const DISTRIBUTE: Script = ("the distribution of tables", include_str!("distribute.sql"));
pub const LOCK_REQUESTS: Script = ("the requests for row locks", include_str!("lock_requests.sql"));
pub const TABLE_LOCKS: Script =
    ("the locks on undistributed tables", include_str!("table_locks.sql"));
pub const CONCURRENT_INSERTS: Script =
    ("the checks of borrowing statements", include_str!("concurrent_inserts.sql"));
pub const ROW_LOCKS: Script = ("the search for row locks", include_str!("row_locks.sql"));
pub const LOCK_SESSIONS: Script =
    ("the row locks of other nodes", include_str!("lock_sessions.sql"));
pub const LOCK_WRITES: Script =
    ("the row locks of earlier releases", include_str!("lock_writes.sql"));
pub const READ_LEASES: Script =
    ("the read leases of shard owners", include_str!("read_leases.sql"));
pub const SUSPEND_TRIGGERS: Script =
    ("the suspension of event triggers", include_str!("suspend_triggers.sql"));
pub const RESUME_TRIGGERS: Script =
    ("the resumption of event triggers", include_str!("resume_triggers.sql"));
pub const STARTUP_SHARD_TRIGGERS: Script =
    ("the triggers of distributed tables", include_str!("startup_shard_triggers.sql"));
