//! Empties the unlogged tables of all replicated databases, as crash recovery would.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use synapsedb_cluster::postgres::settings;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::quote;
use tokio::time::timeout;

use super::Handle;

const SESSION_NAME: &str = "synapsedb unlogged tables";
/// How long a client may block the removal of rows before its session is terminated.
const BLOCKED_MAX: Duration = Duration::from_millis(200);
const CONCURRENT_DATABASES_MAX: usize = 4;

impl Handle {
    /// Empties the tables.
    ///
    /// # Errors
    /// A database cannot be reached, or a prepared transaction has locked a table. The call can be repeated.
    pub async fn empty_unlogged_tables(&self) -> Result<()> {
        let rows = self.shared_sql().await?.query(include_str!("sql/databases.sql"), &[]).await?;
        let databases: Vec<_> =
            rows.iter().map(|row| self.empty_database(row.get(0), row.get(1))).collect();
        let problems =
            stream::iter(databases).buffer_unordered(CONCURRENT_DATABASES_MAX).try_concat().await?;
        ensure!(
            problems.is_empty(),
            "{}. Finish the prepared transactions that use them (see `synapsedb txn ls`), or switch over",
            problems.join("; ")
        );
        Ok(())
    }

    /// A database with `ALLOW_CONNECTIONS false` is opened for the duration of the login.
    async fn connect_to(&self, database: &str, allows_connections: bool) -> Result<Client> {
        let local = self.parts.recent.node.postgres.local().named(SESSION_NAME);
        let mut config = settings::with(&local, &[("session_replication_role", "replica")]);
        database.clone_into(&mut config.database);
        if allows_connections {
            return Ok(client::connect(&config).await?);
        }
        let main =
            client::connect(&settings::with(&local, &[("synchronous_commit", "local")])).await?;
        let alter = format!("alter database {} allow_connections", quote::ident(database));
        // The task restores the setting even if the takeover is canceled.
        let login = tokio::spawn(async move {
            main.batch_execute(&format!("{alter} true")).await?;
            let client = client::connect(&config).await;
            main.batch_execute(&format!("{alter} false")).await?;
            anyhow::Ok(client?)
        });
        login.await?
    }

    async fn empty_database(
        &self,
        database: String,
        allows_connections: bool,
    ) -> Result<Vec<String>> {
        let client = self.connect_to(&database, allows_connections).await?;
        let found = client.query_one(include_str!("sql/has_unlogged_tables.sql"), &[]).await?;
        if !found.get::<_, bool>(0) {
            return Ok(Vec::new());
        }
        let mut emptied =
            std::pin::pin!(client.query("select synapsedb.empty_unlogged_tables()", &[]));
        let rows = loop {
            match timeout(BLOCKED_MAX, &mut emptied).await {
                Ok(rows) => break rows?,
                Err(_) => self.end_blockers_of(SESSION_NAME).await,
            }
        };
        Ok(rows
            .iter()
            .map(|row| format!("database {database}, {}", row.get::<_, &str>(0)))
            .collect())
    }
}
