//! Prepares the local server: the internal schema, the event triggers, the publication, the origins and the slot.

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::postgres::admin;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::{client, replication};
use synapsedb_spool::{Tail, Writer};

use super::guard::SafetyCheckError;
use crate::global::server::commit_sessions;
use crate::queries;
use crate::recent::RecentWrites;
use crate::this_node::ThisNode;
use crate::this_node::origin::{GLOBAL_ORIGINS, origin_name};

/// Written to the local spool before the slot is created, so that a slot with an empty spool proves that the spool was
/// lost.
const BEFORE_SLOT: Lsn = Lsn(1);

/// The local commits after the end of the spool can no longer be read from the WAL.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SlotLost(String);

/// Creates or updates everything that replication needs in the server. Idempotent.
///
/// # Errors
/// The server refuses a statement, or the sequences were laid out for another stride.
pub async fn prepare(recent: &RecentWrites) -> Result<()> {
    let client = recent.node.sql("bootstrap").await?;
    install(&client, &recent.node, recent.node.database(), false).await?;
    recent.marking.check(&client).await
}

/// Installs the internal schema in the database to which `client` is connected.
pub async fn install(
    client: &client::Client,
    this: &ThisNode,
    database: DatabaseId,
    is_in_transaction: bool,
) -> Result<()> {
    let identity = &this.identity;
    this.schema.ensure(client, is_in_transaction).await?;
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
    // Apply workers also cache the numbers of origins, which a new origin could reuse.
    for origin in &GLOBAL_ORIGINS[..commit_sessions(client, database).await?] {
        client.query(queries::PUT_ORIGIN, &[&database.qualify(origin)]).await?;
    }
    client
        .query(include_str!("sql/adopt_existing.sql"), &[])
        .await
        .context("could not prepare existing tables for replication")?;
    Ok(())
}

/// Creates the replication origins of the given members.
///
/// # Errors
/// The server reports an error (`max_replication_slots` origins exist already).
pub async fn ensure_origins(
    this: &ThisNode,
    members: impl IntoIterator<Item = (NodeId, Incarnation)>,
) -> Result<()> {
    let client = this.shared_sql().await?;
    for (node, incarnation) in members {
        let name = origin_name(this.database(), node, incarnation);
        client
            .query(queries::PUT_ORIGIN, &[&name])
            .await
            .with_context(|| format!("could not create replication origin {name}"))?;
    }
    Ok(())
}

/// Creates the slot at the node's first start, and checks that the slot, the WAL and the spool match. Returns the
/// position from which to read.
///
/// # Errors
/// The slot was dropped, its WAL was removed, or the server or the spool is an older copy. Nothing is changed, because
/// continuing would silently lose rows.
pub async fn ensure_slot(
    this: &ThisNode,
    slot: &str,
    tail: &Tail,
    writer: &mut Writer,
) -> Result<Lsn> {
    let client = this.shared_sql().await?;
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
        let start = replication::create_slot(&this.postgres.local(), slot).await?;
        tracing::info!(slot, lsn = %start, "created the replication slot");
        // An empty spool is an older copy if the slot has advanced.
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
