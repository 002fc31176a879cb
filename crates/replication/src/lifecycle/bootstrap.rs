//! Prepares the local server: the internal schema, the event triggers, the publication, the origins and the slot.

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::postgres::admin;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::Config as PgConfig;
use synapsedb_pg::{client, replication};

use super::guard::SafetyCheckError;
use crate::recent::RecentWrites;
use crate::spool::{Tail, Writer};
use crate::this_node::ThisNode;
use crate::this_node::origin::{GLOBAL_ORIGIN, origin_name};

/// What the own spool says before the slot is made: a slot beside an empty spool then means that the spool was lost.
const BEFORE_SLOT: Lsn = Lsn(1);

/// The scripts of the internal schema in the order of their installation, each with its name for errors.
const SCHEMA: &[(&str, &str)] = &[
    // Until the end it is seen by dumps, and may be changed.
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

/// What was committed here since the end of the spool can no longer be read from the WAL, by nobody.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct SlotLost(String);

/// Makes or updates everything that replication needs inside the server. Idempotent.
///
/// # Errors
/// The server refuses a statement, or the sequences were laid out for another stride.
pub(crate) async fn prepare(recent: &RecentWrites) -> Result<()> {
    let client = recent.node.sql("bootstrap").await?;
    install(&client, &recent.node, recent.node.database()).await?;
    recent.marking.check(&client).await
}

/// Installs the internal schema in the database to which `client` is connected.
pub(crate) async fn install(
    client: &client::Client,
    this: &ThisNode,
    database: DatabaseId,
) -> Result<()> {
    let identity = &this.identity;
    // As replica, so that the capture of DDL does not see it.
    client
        .batch_execute("set session_replication_role = replica; set client_min_messages = warning")
        .await?;
    // Clients keep running while an agent restarts. An upgrade of the schema takes exclusive locks: it fails and is
    // retried before a client's deadlock_timeout expires.
    client.batch_execute("set lock_timeout = '100ms'").await?;
    for (what, sql) in SCHEMA {
        client.batch_execute(sql).await.with_context(|| format!("could not install {what}"))?;
    }
    client.batch_execute("reset lock_timeout").await?;
    let stride = i32::from(this.config.sequence_stride);
    let node = i32::from(identity.node.get());
    let (cluster, incarnation) =
        (identity.cluster_id.to_string(), i64::from(identity.incarnation.0));
    let row = client
        .query_one(include_str!("sql/put_node.sql"), &[&node, &cluster, &incarnation, &stride])
        .await
        .context("could not record the node identity")?;
    let laid_out: i32 = row.get(0);
    if laid_out != stride {
        bail!(
            "replication.sequence_stride is {stride}, but the sequences were laid out for {laid_out}: \
             set it back to {laid_out}; nothing was changed"
        );
    }
    if let Some(verifier) = this.postgres.admin_verifier().filter(|_| database.is_main()) {
        client
            .query("select synapsedb.ensure_admin($1, $2)", &[&admin::ROLE, &verifier])
            .await
            .with_context(|| format!("could not create role {}", admin::ROLE))?;
    }
    // The stream names a transaction's origin only if that existed when the transaction first wrote.
    client.query(include_str!("sql/put_origin.sql"), &[&database.qualify(GLOBAL_ORIGIN)]).await?;
    client
        .query(include_str!("schema/adopt_existing.sql"), &[])
        .await
        .context("could not prepare existing tables for replication")?;
    Ok(())
}

/// Makes the replication origins of the given members.
///
/// # Errors
/// The server refuses (`max_replication_slots` origins exist already).
pub(crate) async fn ensure_origins(
    this: &ThisNode,
    members: impl IntoIterator<Item = (NodeId, Incarnation)>,
) -> Result<()> {
    let client = this.shared_sql().await?;
    for (node, incarnation) in members {
        let name = origin_name(this.database(), node, incarnation);
        client
            .query(include_str!("sql/put_origin.sql"), &[&name])
            .await
            .with_context(|| format!("could not create replication origin {name}"))?;
    }
    Ok(())
}

/// Makes the slot if this is the node's first start, and checks that slot, WAL and spool belong together. Answers the
/// position from which to read.
///
/// # Errors
/// They do not: the slot was dropped, its WAL removed, or the server or the spool is an older copy. Nothing is changed
/// then, since going on would lose rows silently.
pub(crate) async fn ensure_slot(
    local: &PgConfig,
    slot: &str,
    tail: &Tail,
    writer: &mut Writer,
) -> Result<Lsn> {
    let client = client::connect(&local.named("synapsedb bootstrap")).await?;
    let row = client.query_one(include_str!("sql/slot_state.sql"), &[&slot]).await?;
    let lsn = |column: usize| -> Result<Lsn> { Ok(row.get::<_, String>(column).parse()?) };
    let (wal_end, exists, confirmed) = (lsn(0)?, row.get::<_, bool>(1), lsn(2)?);
    if tail.end_lsn > wal_end {
        return refuse(format!(
            "the WAL of this server ends at {wal_end}, but was already published up to {}: the server was replaced by \
             an older copy. Its peers have transactions that the server lacks: re-seed this node",
            tail.end_lsn
        ));
    }
    if !exists {
        if tail.end_lsn > BEFORE_SLOT {
            return Err(lost(format!(
                "replication slot {slot} does not exist, although it was read into the spool up to {}",
                tail.end_lsn
            )));
        }
        if tail.end_lsn < BEFORE_SLOT {
            writer.checkpoint(BEFORE_SLOT, &tail.vector)?;
            writer.sync().await?;
        }
        let start = replication::create_slot(local, slot).await?;
        tracing::info!(slot, lsn = %start, "created the replication slot");
        // A spool that knows nothing beside a slot that stands further on is an older copy.
        writer.checkpoint(start, &tail.vector)?;
        writer.sync().await?;
        return Ok(start);
    }
    if row.get::<_, String>(3) == "lost" {
        return Err(lost(format!(
            "the WAL that replication slot {slot} needs was removed (max_slot_wal_keep_size)"
        )));
    }
    if tail.end_lsn < BEFORE_SLOT {
        bail!(
            "the spool of this node is empty, although replication slot {slot} is at {confirmed}: the spool was lost. \
             Re-seed this node"
        );
    }
    if tail.end_lsn > BEFORE_SLOT && confirmed > tail.end_lsn {
        return refuse(format!(
            "replication slot {slot} is at {confirmed}, past the end of the spool at {}: the spool is an older copy or \
             was truncated. Re-seed this node",
            tail.end_lsn
        ));
    }
    Ok(confirmed)
}

fn lost(what: String) -> anyhow::Error {
    let text = format!(
        "{what}: the peers have not received this node's later commits. Nothing was changed, and the slot is not \
         re-created automatically. Copy the rows that only this node has to its peers (synapsedb verify --repair \
         --from this node), then re-seed this node (synapsedb node reseed)"
    );
    SlotLost(text).into()
}

fn refuse(reason: String) -> Result<Lsn> {
    Err(SafetyCheckError(reason).into())
}
