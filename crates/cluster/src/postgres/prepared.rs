//! Lists and rolls back the prepared transactions of a server that is a copy, is upgraded or leaves the cluster.

use anyhow::{Context as _, Result};
use synapsedb_core::two_phase::Gid;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::{Config, quote};

/// A row of `pg_prepared_xacts`.
#[derive(Clone, Debug)]
pub struct PreparedTransaction {
    /// The identifier that was given to `PREPARE TRANSACTION`.
    pub gid: String,
    /// The database in which the transaction must be finished.
    pub database: String,
}

impl PreparedTransaction {
    /// Whether the cluster prepared the transaction for a two-phase commit, as opposed to a user.
    pub fn is_global(&self) -> bool {
        self.gid.parse::<Gid>().is_ok()
    }
}

/// Returns the prepared transactions of all databases, oldest first.
///
/// # Errors
/// The query fails.
pub async fn list(client: &Client) -> Result<Vec<PreparedTransaction>> {
    let rows = client.query(include_str!("prepared.sql"), &[]).await;
    let rows = rows.context("could not list the prepared transactions")?;
    Ok(rows
        .iter()
        .map(|row| PreparedTransaction { gid: row.get(0), database: row.get(1) })
        .collect())
}

/// Rolls back the prepared transactions of a physical copy. The source server finishes them, and on the copy they would
/// hold their locks forever. A transaction in any database also blocks the creation of a replication slot.
///
/// # Errors
/// The server rejects a connection or a statement.
pub async fn roll_back_all(server: &Config) -> Result<()> {
    roll_back(server, |_| true).await
}

/// Rolls back the prepared global transactions of a server that has left the cluster, and keeps those of users.
///
/// # Errors
/// The server rejects a connection or a statement.
pub async fn roll_back_global(server: &Config) -> Result<()> {
    roll_back(server, PreparedTransaction::is_global).await
}

/// Rolls back the prepared transactions that `filter` selects.
///
/// # Errors
/// The server rejects a connection or a statement.
pub async fn roll_back(
    server: &Config,
    filter: impl Fn(&PreparedTransaction) -> bool,
) -> Result<()> {
    let mut server = server.named("synapsedb rollback");
    let mut client = client::connect(&server).await?;
    let mut transactions = list(&client).await?;
    transactions.retain(filter);
    transactions.sort_by(|left, right| left.database.cmp(&right.database));
    for PreparedTransaction { gid, database } in transactions {
        let failure =
            || format!("could not roll back prepared transaction \"{gid}\" in database {database}");
        if database != server.database {
            server.database.clone_from(&database);
            client = client::connect(&server).await.with_context(failure)?;
        }
        let sql = format!("rollback prepared {}", quote::literal(&gid));
        client.batch_execute(&sql).await.with_context(failure)?;
    }
    Ok(())
}
