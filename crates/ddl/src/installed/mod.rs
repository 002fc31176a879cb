//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const REPLICA_ROLE: Script = ("the DDL of the replica role", include_str!("replica_role.sql"));
pub const GLOBALS: Script = ("the replication of global objects", include_str!("globals.sql"));
pub const DDL_STREAM: Script = ("the stream of DDL", include_str!("ddl_stream.sql"));
pub const TABLE_CHANGES: Script = ("the changes of tables", include_str!("table_changes.sql"));
pub const DDL_COMMIT_ORDER: Script =
    ("the commit order of DDL", include_str!("ddl_commit_order.sql"));
pub const CONCURRENT_DDL: Script =
    ("the checks for concurrent DDL", include_str!("concurrent_ddl.sql"));
pub const IMMUTABILITY: Script = ("the proofs of immutability", include_str!("immutability.sql"));
pub const COMPUTED_CONSTANTS: Script =
    ("the constants that DDL computes", include_str!("computed_constants.sql"));
pub const COMPUTED_ROWS: Script = ("the rows that DDL computes", include_str!("computed_rows.sql"));
pub const UNREPRODUCIBLE_DDL: Script =
    ("the rejection of DDL", include_str!("unreproducible_ddl.sql"));
pub const UNSTABLE_EXPRESSIONS: Script =
    ("the detection of unstable expressions", include_str!("unstable_expressions.sql"));
pub const INEXACT_VALUES: Script =
    ("the warnings about inexact values", include_str!("inexact_values.sql"));
pub const MATERIALIZED_VIEWS: Script =
    ("the rows of materialized views", include_str!("materialized_views.sql"));
pub const VALUES: Script = ("the rewritten values of earlier releases", include_str!("values.sql"));
pub const DDL_SETTINGS: Script = ("the settings of DDL", include_str!("ddl_settings.sql"));
pub const LOCAL_STATE: Script =
    ("the local state that DDL depends on", include_str!("local_state.sql"));
pub const INDEXES: Script = ("the indexes that became valid", include_str!("indexes.sql"));
pub const TABLE_COPY: Script = ("the copying of tables", include_str!("table_copy.sql"));
pub const DETACH: Script = ("the constraints of detached partitions", include_str!("detach.sql"));
pub const FUNCTION_SOURCE: Script =
    ("the lookup of function sources", include_str!("function_source.sql"));
pub const UNCAPTURED: Script =
    ("the detection of uncaptured relations", include_str!("uncaptured.sql"));
pub const CLOCK_LITERALS: Script =
    ("the clock literals of DDL", include_str!("clock_literals.sql"));
pub const FOREIGN_TABLES: Script =
    ("the import of foreign tables", include_str!("foreign_tables.sql"));
pub const STATEMENT_COUNTS: Script =
    ("the counts of statements", include_str!("statement_counts.sql"));
pub const EXTENSION_SCRIPTS: Script =
    ("the scripts of extensions", include_str!("extension_scripts.sql"));
pub const DDL_INSPECTION: Script = ("the inspection of DDL", include_str!("ddl_inspection.sql"));
pub const DDL_PAYLOAD: Script = ("the payloads of DDL", include_str!("ddl_payload.sql"));
pub const CAPTURE: Script = ("the capture of DDL", include_str!("capture.sql"));
pub const UPKEEP: Script = ("the maintenance of replica identities", include_str!("upkeep.sql"));
pub const RUN_DDL: Script = ("the replay of DDL", include_str!("run_ddl.sql"));
pub const ALTERED: Script = ("the tracking of table alterations", include_str!("altered.sql"));
pub const TRIGGERS: Script = ("the event triggers", include_str!("triggers.sql"));
