//! The state of a global transaction in the local server.

use std::collections::BTreeMap;

use anyhow::Result;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::two_phase::Gid;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use tokio_postgres::error::SqlState;

use crate::this_node::ThisNode;
use crate::this_node::origin::GLOBAL_ORIGINS;

/// Whether the transaction is prepared here.
///
/// # Errors
/// The server reports an error.
pub async fn is_prepared(node: &ThisNode, gid: &Gid) -> Result<bool> {
    Ok(prepared_xid(node, gid).await?.is_some())
}

/// The local ID of the transaction, if it is prepared here.
///
/// # Errors
/// The server reports an error.
pub async fn prepared_xid(node: &ThisNode, gid: &Gid) -> Result<Option<u32>> {
    let (client, name) = (node.shared_sql().await?, gid.to_string());
    let rows = client.query_again(include_str!("sql/is_prepared.sql"), &[&name]).await?;
    let row =
        rows.iter().find(|row| Gid::of_prepared(&name, node.identity.node, row.get(0)).is_some());
    Ok(row.map(|row| row.get::<_, &str>(1).parse()).transpose()?)
}

/// How many sessions can commit the global transactions of a database concurrently, each with its own origin. Origins
/// and connections limit the number of additional databases, so those have one session.
///
/// # Errors
/// The server reports an error.
pub async fn commit_sessions(client: &Client, database: DatabaseId) -> Result<usize> {
    let row = client.query_one(include_str!("sql/has_spare_origins.sql"), &[]).await?;
    Ok(if database.is_main() && row.get(0) { GLOBAL_ORIGINS.len() } else { 1 })
}

/// Returns the given transactions that have no local commit record. A record is kept until its decision is pruned.
///
/// # Errors
/// The server reports an error.
pub async fn uncommitted(node: &ThisNode, gids: &[Gid]) -> Result<Vec<Gid>> {
    let (client, gids) = (node.shared_sql().await?, gids.iter().map(Gid::to_string));
    let rows = client
        .query_again(include_str!("sql/uncommitted.sql"), &[&gids.collect::<Vec<_>>()])
        .await?;
    rows.iter().map(|row| Ok(row.get::<_, &str>(0).parse()?)).collect()
}

/// The prepared transactions that are not global transactions. `sql` lists each candidate's xid and GID, and whether
/// the agent owns it.
///
/// # Errors
/// The server reports an error.
pub async fn prepared_by_users(node: &ThisNode, sql: &str) -> Result<BTreeMap<String, String>> {
    let mut rows = node.shared_sql().await?.query(sql, &[]).await?;
    rows.retain(|row| Gid::of_prepared(row.get(1), node.identity.node, row.get(2)).is_none());
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// The statement that commits a prepared transaction.
pub fn commit_statement(gid: &Gid) -> String {
    format!("commit prepared {}", quote::literal(&gid.to_string()))
}

/// The statement that rolls back a prepared transaction.
pub fn rollback_statement(gid: &Gid) -> String {
    format!("rollback prepared {}", quote::literal(&gid.to_string()))
}

/// Rolls back a prepared transaction, if it exists.
///
/// # Errors
/// The server reports another error.
pub async fn roll_back(client: &Client, gid: &Gid) -> Result<()> {
    match client.batch_execute(&rollback_statement(gid)).await {
        Err(error) if error.code() != Some(&SqlState::UNDEFINED_OBJECT) => Err(error.into()),
        _ => Ok(()),
    }
}
