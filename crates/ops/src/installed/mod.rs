//! The SQL that the agent installs in every replicated database.

use synapsedb_apply::installed as apply;
use synapsedb_ddl::installed as ddl;
use synapsedb_ha::installed as ha;
use synapsedb_large_objects::installed as large_objects;
use synapsedb_publisher::installed as publisher;
use synapsedb_replica::catalog_writes;
use synapsedb_replica::installation::InternalSchema;
use synapsedb_replica::installed as replica;
use synapsedb_replication::installed as replication;
use synapsedb_router::installed as router;
use synapsedb_schema::installed as schema;
use synapsedb_sequences::installed as sequences;
use synapsedb_sharding::installed as sharding;
use synapsedb_transactions::installed as transactions;

/// The scripts of all crates. During an upgrade, the event triggers fire for these scripts too, so a function must
/// precede the event trigger functions that call it.
pub static SCHEMA: InternalSchema = InternalSchema {
    scripts: &[
        // Members of an extension cannot be dropped.
        catalog_writes::REVEAL,
        replica::SCHEMA,
        catalog_writes::FUNCTIONS,
        replica::OPERATORS,
        replica::CALLER,
        replica::GAPS,
        ddl::REPLICA_ROLE,
        replication::DATABASES,
        replica::USER_CODE,
        replica::DEFINITION_LOCK,
        replica::KEY_EQUALITY,
        apply::SKIPPED_CHECKS,
        replica::AS_OWNER,
        replica::ADMIN,
        replica::ABORTED_BACKENDS,
        schema::DDL_LOCK,
        schema::DRAIN,
        schema::WRITE_BARRIER,
        ddl::GLOBALS,
        sequences::SEQUENCES,
        ddl::DDL_STREAM,
        ddl::TABLE_CHANGES,
        ddl::CONCURRENT_DDL,
        ddl::IMMUTABILITY,
        ddl::COMPUTED_CONSTANTS,
        ddl::COMPUTED_ROWS,
        ddl::UNREPRODUCIBLE_DDL,
        ddl::UNSTABLE_EXPRESSIONS,
        ddl::MATERIALIZED_VIEWS,
        ddl::VALUES,
        ddl::DDL_SETTINGS,
        ddl::LOCAL_STATE,
        apply::PENDING_DDL,
        ddl::INDEXES,
        ddl::TABLE_COPY,
        replication::DATABASE_COPY,
        ddl::DETACH,
        ddl::FUNCTION_SOURCE,
        ddl::UNCAPTURED,
        ddl::CAPTURE,
        ddl::UPKEEP,
        replica::POLICY,
        ddl::RUN_DDL,
        schema::DEFINITIONS,
        ddl::ALTERED,
        publisher::DURABILITY,
        replica::VECTORS,
        replication::SUBSCRIPTION,
        replication::ORPHANS,
        sharding::PLACEMENT,
        sharding::SHARD_READS,
        sharding::SHARD_WRITES,
        sharding::SHARD_ARCHIVE,
        sharding::SHARD_POLICIES,
        sharding::SHARD_MOVES,
        sharding::ROW_FORMATS,
        sharding::REMOTE_PARENTS,
        sharding::PLACEMENT_RULES,
        sharding::DDL_TRIALS,
        sharding::TABLE_RULES,
        sharding::SHARD_DEPENDENTS,
        sharding::SHARD_DEFINITIONS,
        sharding::SHARD_GUARD,
        sharding::SHARD_PLANS,
        transactions::GLOBAL,
        router::SEQUENCE_VALUES,
        sequences::UNDIVIDED_SEQUENCES,
        sequences::SEQUENCE_COPIES,
        schema::MIGRATIONS,
        sharding::SHARD_VOTES,
        sharding::COMMIT_GATE,
        sharding::DRAWN_VALUES,
        sharding::SHARD_TRIGGERS,
        sharding::DISTRIBUTE,
        sharding::ROW_LOCKS,
        sharding::READ_LEASES,
        publisher::PUBLICATIONS,
        ha::SCHEDULERS,
        large_objects::LARGE_OBJECTS,
        large_objects::LARGE_OBJECT_CAPTURE,
        large_objects::LARGE_OBJECT_WRAPPERS,
        replication::UNLOGGED,
        publisher::WRITER_SETTINGS,
        publisher::MERGE_DEFECT,
        publisher::SETTINGS_TRIGGERS,
        publisher::VIRTUAL_COLUMNS,
        ("the activity view", include_str!("activity.sql")),
        replica::INTERNAL_TABLES,
        ddl::TRIGGERS,
        catalog_writes::HIDE,
    ],
    startup: &[
        replica::STARTUP_ROLE_SETTINGS,
        replica::STARTUP_CLEANUP,
        sharding::STARTUP_SHARD_TRIGGERS,
        publisher::STARTUP_PUBLICATIONS,
        ha::STARTUP_SCHEDULERS,
        large_objects::STARTUP_LARGE_OBJECT_WRAPPERS,
        publisher::STARTUP_SETTINGS_TRIGGERS,
    ],
};
