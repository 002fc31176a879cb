//! Replication origins: their names, and how a session acquires an origin.

use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_pg::client::Client;

use crate::queries;

const TRY_INTERVAL: Duration = Duration::from_millis(20);
/// "Object in use": another session has the origin.
const IN_USE: &str = "55006";

/// The name of the replication origin and of the slot for an incarnation of a node. Both are unique in the cluster,
/// have at most 63 bytes, and use only the characters that slot names allow.
pub fn origin_name(database: DatabaseId, node: NodeId, incarnation: Incarnation) -> String {
    database.qualify(&format!("synapsedb_{node}_{incarnation}"))
}

/// The node and incarnation of the origin `name`; `None` for an external origin. The workers of earlier releases had
/// their own origins, ending in `_w` and a number, which still identify the writers of rows.
pub fn parse_origin_name(name: &str) -> Option<(NodeId, Incarnation)> {
    let (node, life) = name.strip_prefix("synapsedb_")?.split_once('_')?;
    let (incarnation, worker) = life.split_once("_w").unwrap_or((life, "1"));
    worker.parse::<usize>().ok()?;
    Some((node.parse().ok()?, Incarnation(DatabaseId::split(incarnation).0.parse().ok()?)))
}

/// Like [`parse_origin_name`], for the origins of one database.
pub fn parse_origin_in(database: DatabaseId, name: &str) -> Option<(NodeId, Incarnation)> {
    let without_worker = name.split_once("_w").map_or(name, |(name, _)| name);
    parse_origin_name(name).filter(|_| DatabaseId::split(without_worker).1 == database)
}

/// Whether `name` is the variant of `base` for some database.
pub fn is_variant(name: &str, base: &str) -> bool {
    DatabaseId::split(name).0 == base
}

/// The origin under which a node commits the global transactions that it publishes, in order to set their commit
/// timestamps. Their rows are the node's own, like those of an origin outside the cluster.
pub const GLOBAL_ORIGIN: &str = "synapsedb_global";

/// That origin and its equivalents, one for each session that commits concurrently.
pub const GLOBAL_ORIGINS: [&str; 4] =
    [GLOBAL_ORIGIN, "synapsedb_global1", "synapsedb_global2", "synapsedb_global3"];

/// Whether `name` is one of the [`GLOBAL_ORIGINS`] of some database.
pub fn is_global(name: &str) -> bool {
    GLOBAL_ORIGINS.contains(&DatabaseId::split(name).0)
}

/// Whether writes under an origin concern only this node.
pub fn is_internal(name: &str) -> bool {
    name.starts_with("synapsedb_") && !is_global(name)
}

/// Like [`take`], and creates the origin if it is missing.
pub async fn create_and_take(client: &Client, name: &str, tries_max: u32) -> Result<()> {
    client.query(queries::PUT_ORIGIN, &[&name]).await?;
    take(client, name, tries_max).await
}

/// Acquires an origin, which only one session may hold. Retries up to `tries_max` times, because an abandoned session
/// may take a moment to exit.
///
/// # Errors
/// The previous session does not release the origin, or the server cannot be reached or reports an error.
pub async fn take(client: &Client, name: &str, tries_max: u32) -> Result<()> {
    let sql = "select pg_catalog.pg_replication_origin_session_setup($1)";
    let mut tries = 0;
    loop {
        match client.query(sql, &[&name]).await {
            Ok(_) => return Ok(()),
            Err(error) if error.code().is_some_and(|code| code.code() == IN_USE) => {
                tries += 1;
                if tries > tries_max {
                    return Err(error)
                        .with_context(|| format!("could not acquire replication origin {name}"));
                }
                tokio::time::sleep(TRY_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits until no session holds a worker origin of the incarnation to which `name` belongs. The transactions of an
/// earlier release's workers have then committed or never will.
///
/// # Errors
/// Such a session does not end; the server cannot be reached or reports an error.
pub async fn await_workers(client: &Client, name: &str, tries_max: u32) -> Result<()> {
    for row in client.query(include_str!("sql/worker_origins.sql"), &[&name]).await? {
        take(client, row.get(0), tries_max).await?;
        client.batch_execute("select pg_catalog.pg_replication_origin_session_reset()").await?;
    }
    Ok(())
}
