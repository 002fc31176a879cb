//! Installs the internal schema in a database: in one transaction, and only if it has changed.
//!
//! The version of the pseudo-extension of `hide.sql` is a digest of the scripts and of the state that they create. An
//! agent of another release, `pg_upgrade` or a dropped event trigger therefore causes a new installation.

use anyhow::{Context as _, Result};
use synapsedb_pg::client::Client;

/// The scripts of the internal schema in the order of their installation, each with its name for errors.
const SCHEMA: &[(&str, &str)] = &[
    // Members of an extension cannot be dropped.
    ("the removal of dump exclusions", include_str!("schema/reveal.sql")),
    ("schema synapsedb", include_str!("schema/schema.sql")),
    ("the operators of keys", include_str!("schema/operators.sql")),
    ("the identification of callers", include_str!("schema/caller.sql")),
    ("the gaps", include_str!("schema/gaps.sql")),
    ("the DDL of the replica role", include_str!("schema/replica_role.sql")),
    ("the list of databases", include_str!("schema/databases.sql")),
    ("the detection of user code", include_str!("schema/user_code.sql")),
    ("the lock on definitions", include_str!("schema/definition_lock.sql")),
    ("the equality of keys", include_str!("schema/key_equality.sql")),
    ("the skipping of checks", include_str!("schema/skipped_checks.sql")),
    ("the owner functions", include_str!("schema/as_owner.sql")),
    ("the administrator", include_str!("schema/admin.sql")),
    ("the global DDL lock", include_str!("schema/ddl_lock.sql")),
    ("the draining of writes", include_str!("schema/drain.sql")),
    ("the write barriers", include_str!("schema/write_barrier.sql")),
    ("the replication of global objects", include_str!("schema/globals.sql")),
    ("the sequences", include_str!("schema/sequences.sql")),
    ("the stream of DDL", include_str!("schema/ddl_stream.sql")),
    ("the changes of tables", include_str!("schema/table_changes.sql")),
    ("the checks for concurrent DDL", include_str!("schema/concurrent_ddl.sql")),
    ("the proofs of immutability", include_str!("schema/immutability.sql")),
    ("the constants that DDL computes", include_str!("schema/computed_constants.sql")),
    ("the rows that DDL computes", include_str!("schema/computed_rows.sql")),
    ("the rejection of DDL", include_str!("schema/unreproducible_ddl.sql")),
    ("the detection of unstable expressions", include_str!("schema/unstable_expressions.sql")),
    ("the rows of materialized views", include_str!("schema/materialized_views.sql")),
    ("the rewritten values of earlier releases", include_str!("schema/values.sql")),
    ("the settings of DDL", include_str!("schema/ddl_settings.sql")),
    ("the local state that DDL depends on", include_str!("schema/local_state.sql")),
    ("the queue of concurrent DDL", include_str!("schema/pending_ddl.sql")),
    ("the indexes that became valid", include_str!("schema/indexes.sql")),
    ("the copying of tables", include_str!("schema/table_copy.sql")),
    ("the copying of databases", include_str!("schema/database_copy.sql")),
    ("the constraints of detached partitions", include_str!("schema/detach.sql")),
    ("the lookup of function sources", include_str!("schema/function_source.sql")),
    ("the detection of uncaptured relations", include_str!("schema/uncaptured.sql")),
    ("the capture of DDL", include_str!("schema/capture.sql")),
    ("the maintenance of replica identities", include_str!("schema/upkeep.sql")),
    ("the policies", include_str!("schema/policy.sql")),
    ("the replay of DDL", include_str!("schema/run_ddl.sql")),
    ("the definitions of objects", include_str!("schema/definitions.sql")),
    ("the tracking of table alterations", include_str!("schema/altered.sql")),
    ("the durability classes", include_str!("schema/durability.sql")),
    ("the vector distance functions", include_str!("schema/vectors.sql")),
    ("the view of subscriptions", include_str!("sql/subscription.sql")),
    ("the records of orphans", include_str!("../orphans/sql/schema.sql")),
    ("the placement of shards", include_str!("schema/placement.sql")),
    ("the reads of remote shards", include_str!("schema/shard_reads.sql")),
    ("the writes to remote shards", include_str!("schema/shard_writes.sql")),
    ("the archiving of remote shards", include_str!("schema/shard_archive.sql")),
    ("the policies of remote shards", include_str!("schema/shard_policies.sql")),
    ("the moves of shards", include_str!("schema/shard_moves.sql")),
    ("the rules of partially stored tables", include_str!("schema/placement_rules.sql")),
    ("the dependents of partially stored tables", include_str!("schema/shard_dependents.sql")),
    ("the digests of those dependents", include_str!("schema/shard_definitions.sql")),
    ("the records of global transactions", include_str!("schema/global.sql")),
    ("the sequence values of pooled sessions", include_str!("schema/sequence_values.sql")),
    ("the positions of undivided sequences", include_str!("schema/undivided_sequences.sql")),
    ("the sequences of dumps and copies", include_str!("schema/sequence_copies.sql")),
    ("the history of migrations", include_str!("schema/migrations.sql")),
    ("the votes of shard owners", include_str!("schema/shard_votes.sql")),
    ("the triggers of distributed tables", include_str!("schema/shard_triggers.sql")),
    ("the distribution of tables", include_str!("schema/distribute.sql")),
    ("the row locks across shard owners", include_str!("schema/row_locks.sql")),
    ("the publications for all tables", include_str!("schema/publications.sql")),
    ("the guards of schedulers", include_str!("schema/schedulers.sql")),
    ("the tables of large objects", include_str!("schema/large_objects.sql")),
    ("the capture of large objects", include_str!("schema/large_object_capture.sql")),
    ("the wrappers of large object functions", include_str!("schema/large_object_wrappers.sql")),
    ("the emptying of unlogged tables", include_str!("schema/unlogged.sql")),
    ("the settings of writers", include_str!("schema/writer_settings.sql")),
    ("the workaround for MERGE", include_str!("schema/merge_defect.sql")),
    ("the triggers for those settings", include_str!("schema/settings_triggers.sql")),
    ("the check for virtual columns", include_str!("schema/virtual_columns.sql")),
    ("the activity view", include_str!("schema/activity.sql")),
    ("the event triggers", include_str!("schema/triggers.sql")),
    ("the dump exclusions", include_str!("schema/hide.sql")),
];

/// The scripts that run at every start. They adapt users' objects, and change nothing that is already correct. Each has
/// its own transaction, because it may lock users' tables.
const STARTUP: &[(&str, &str)] = &[
    ("the settings of roles", include_str!("startup/role_settings.sql")),
    ("the removal of obsolete objects", include_str!("startup/cleanup.sql")),
    ("the triggers of distributed tables", include_str!("startup/shard_triggers.sql")),
    ("the publications for all tables", "select synapsedb.maintain_publications()"),
    ("the guards of schedulers", "select synapsedb.guard_cron()"),
    ("the wrappers of large object functions", "select synapsedb.update_large_object_wrappers()"),
    ("the triggers for the settings of writers", include_str!("startup/settings_triggers.sql")),
];

/// Clients keep running while an agent restarts. An installation can take exclusive locks: it fails and is retried
/// before a client's `deadlock_timeout` expires. The replica role hides it from the capture of DDL.
const SETTINGS: &str = "set session_replication_role = replica; set client_min_messages = warning;
    set lock_timeout = '100ms'";

const VERSIONS: &str = include_str!("sql/schema_version.sql");
const RECORD_VERSION: &str = include_str!("sql/record_schema_version.sql");

/// Installs the schema if it differs from this agent's. The caller may have begun a transaction, which then contains
/// the whole installation.
pub(super) async fn ensure(client: &Client, is_in_transaction: bool) -> Result<()> {
    client.batch_execute(SETTINGS).await?;
    let (installed, wanted) = versions(client).await?;
    if installed.as_ref() != Some(&wanted) {
        if !is_in_transaction {
            client.batch_execute("begin").await?;
        }
        run(client, SCHEMA).await?;
        let (_, version) = versions(client).await?;
        client.execute(RECORD_VERSION, &[&version]).await?;
        if !is_in_transaction {
            client.batch_execute("commit").await?;
        }
        tracing::info!(version, "installed schema synapsedb");
    }
    run(client, STARTUP).await?;
    Ok(client.batch_execute("reset lock_timeout").await?)
}

/// The installation as one script for psql. The test fixture installs it in its template of a server.
pub fn script() -> String {
    let scripts: Vec<_> = SCHEMA.iter().map(|(_, sql)| *sql).collect();
    let versions = VERSIONS.replace("$1", &format!("array{:?}", checksums()));
    let record = RECORD_VERSION.replace("$1", &format!("(select b from ({versions}) v (a, b))"));
    format!("{SETTINGS}; begin;\n{};\n{record}; commit;\n", scripts.join(";\n"))
}

/// The recorded version, and the version that follows from the scripts and the present state of the database.
async fn versions(client: &Client) -> Result<(Option<String>, String)> {
    let row = client.query_one(VERSIONS, &[&checksums()]).await?;
    Ok((row.get(0), row.get(1)))
}

fn checksums() -> Vec<i64> {
    SCHEMA.iter().map(|(_, sql)| crc32c::crc32c(sql.as_bytes()).into()).collect()
}

async fn run(client: &Client, scripts: &[(&str, &str)]) -> Result<()> {
    for (what, sql) in scripts {
        client.batch_execute(sql).await.with_context(|| format!("could not install {what}"))?;
    }
    Ok(())
}
