//! Removal of a node: its server becomes a standalone server, and the other nodes drop its replication origins.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::postgres::prepared;
use synapsedb_cluster::raft;
use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::{ClusterState, MemberStatus};
use synapsedb_pg::client::Client;
use synapsedb_publisher::durability::settings;
use synapsedb_replica::catalog_writes;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::origin::origin_name;

use super::catalog::ServerDatabase;

/// The physical slot of the WAL archiver, which releases the slot when its node is [`removed`].
pub const ARCHIVE_SLOT: &str = "synapsedb_archive";

/// The timeout for the server's cleanup.
const LIMIT: Duration = Duration::from_secs(10);

/// The retry interval for an object that is still in use.
const PAUSE: Duration = Duration::from_millis(50);

/// The error for a slot or an origin whose session has not ended yet.
const IN_USE: &str = "55006";

/// Whether the cluster has removed a node.
pub(crate) fn is_removed(state: &ClusterState, node: NodeId) -> bool {
    state.members.get(&node).is_some_and(|member| member.status == MemberStatus::Removed)
}

/// Waits until the cluster has removed a node. Never returns if Raft stops first.
pub async fn removed(raft: &raft::Handle, node: NodeId) {
    let mut state = raft.watch();
    if state.wait_for(|state| is_removed(state, node)).await.is_err() {
        std::future::pending().await
    }
}

/// Detaches the server, so that nothing waits for its former cluster: removes the commit settings, the prepared global
/// transactions, the slot, the DDL capture and the origins. The rows and the schema `synapsedb` remain. Failures are
/// logged.
///
/// The replication tasks must have ended.
pub(crate) async fn make_standalone(this: &ThisNode) {
    let why = match tokio::time::timeout(LIMIT, remove_cluster_settings(this)).await {
        Ok(Ok(())) => return tracing::info!("the server is now a standalone server"),
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => format!("timed out after {LIMIT:?}"),
    };
    let slot = origin_name(this.database(), this.identity.node, this.identity.incarnation);
    tracing::error!(
        "could not remove all cluster settings from this server: {why}. To use it as a standalone server, run: ALTER \
         SYSTEM RESET synchronous_standby_names, ALTER SYSTEM RESET synchronous_commit, SELECT \
         pg_drop_replication_slot('{slot}'), the same for {ARCHIVE_SLOT} if it exists, and ROLLBACK PREPARED for \
         each synapsedb1 entry of pg_prepared_xacts"
    );
}

async fn remove_cluster_settings(this: &ThisNode) -> Result<()> {
    let client = this.sql("part").await?;
    if this.config.durability.class > Class::Local {
        // Once the wait is lifted, these sessions would have commits acknowledged that no member receives.
        client.batch_execute(include_str!("sql/end_client_sessions.sql")).await?;
    }
    settings::lift(&client).await?;
    // No decision reaches this server any more. The other nodes finish these transactions without it.
    prepared::roll_back_global(&this.postgres.local()).await?;
    // The slots come first: a database that is locked or refuses connections must not leave any of them behind.
    let main = origin_name(this.database(), this.identity.node, this.identity.incarnation);
    for row in client.query(include_str!("sql/own_slots.sql"), &[&main, &ARCHIVE_SLOT]).await? {
        drop_slot(&client, row.get(0)).await?;
    }
    for database in ServerDatabase::all(&this.postgres.local()).await? {
        uninstall(this, &database).await?;
    }
    while !dropped(client.query(include_str!("sql/drop_origins.sql"), &[]).await)? {
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Removes the event triggers, the publication and the slot of one database.
pub(crate) async fn uninstall(this: &ThisNode, database: &ServerDatabase) -> Result<()> {
    let client = synapsedb_pg::client::connect(&database.config.named("synapsedb part")).await?;
    client
        .batch_execute(catalog_writes::REVEAL.1)
        .await
        .context("could not include schema synapsedb in dumps")?;
    client
        .batch_execute(include_str!("sql/drop_event_triggers.sql"))
        .await
        .context("could not drop the event triggers")?;
    let slot = origin_name(database.id, this.identity.node, this.identity.incarnation);
    drop_slot(&client, &slot).await
}

async fn drop_slot(client: &Client, slot: &str) -> Result<()> {
    while !dropped(client.query(include_str!("sql/drop_slot.sql"), &[&slot]).await)? {
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Drops the replication origin of a former incarnation whose transactions all members have seen. Returns whether it
/// was dropped: the origin is kept while it is the only record of its node's applied position.
///
/// # Errors
/// The server cannot be queried.
pub(crate) async fn drop_origin(
    this: &ThisNode,
    client: &Client,
    origin: NodeId,
    ended: Incarnation,
) -> Result<bool> {
    let state = this.raft.state();
    let now = state.present().find(|(node, _)| *node == origin);
    // This node does not apply its own transactions, and a removed node sends no more.
    let now = now.filter(|(node, _)| *node != this.identity.node);
    let now = now
        .map(|(_, member)| origin_name(this.database(), origin, member.incarnation))
        .unwrap_or_default();
    let ended = origin_name(this.database(), origin, ended);
    if !dropped(client.query(include_str!("sql/drop_origin.sql"), &[&ended, &now]).await)? {
        return Ok(false);
    }
    let left = client.query(include_str!("sql/has_origin.sql"), &[&ended]).await?;
    Ok(left.is_empty())
}

/// Returns whether the operation succeeded; false if an object is still in use.
fn dropped<T>(answer: Result<T, tokio_postgres::Error>) -> Result<bool> {
    match answer {
        Ok(_) => Ok(true),
        Err(error) if error.code().is_some_and(|code| code.code() == IN_USE) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The error with which the agent of a removed node exits.
///
/// # Errors
/// Always.
pub(crate) fn end(node: NodeId) -> Result<()> {
    bail!(
        "node {node} was removed from the cluster (synapsedb node part): this agent and its server stop. Its data is \
         unchanged, and the other nodes do not need it"
    )
}
