//! Lists the replicated databases of a server.

use std::path::{Path, PathBuf};

use anyhow::Result;
use synapsedb_core::database::DatabaseId;
use synapsedb_pg::{Config, client};
use synapsedb_replica::this_node::scope;

/// A replicated database of a server.
#[derive(Clone, Debug)]
pub struct ServerDatabase {
    /// The database's identifier.
    pub id: DatabaseId,
    /// How the agent's role connects to it.
    pub config: Config,
}

impl ServerDatabase {
    /// The main database.
    pub fn main(config: &Config) -> Self {
        Self { id: DatabaseId::MAIN, config: config.clone() }
    }

    /// The main database, followed by the additional ones.
    ///
    /// # Errors
    /// The server cannot be queried.
    pub async fn all(main: &Config) -> Result<Vec<Self>> {
        let (client, mut all) =
            (client::connect(&main.named("synapsedb catalog")).await?, vec![Self::main(main)]);
        // The data may be that of an earlier release.
        if client
            .query_one("select to_regclass('synapsedb.database') is not null", &[])
            .await?
            .get(0)
        {
            for row in client.query(include_str!("sql/replicated_databases.sql"), &[]).await? {
                all.push(Self { id: DatabaseId(row.get(0)), config: main.in_database(row.get(1)) });
            }
        }
        Ok(all)
    }

    /// The database's spool directory, given that of the main database.
    pub fn spool_dir(&self, main: &Path) -> PathBuf {
        scope::spool_dir(main, self.id)
    }
}
