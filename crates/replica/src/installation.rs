//! Installs the internal schema in a database: in one transaction, and only if it has changed.
//!
//! The version of the pseudo-extension of `hide.sql` is a digest of the scripts and of the state that they create. An
//! agent of another release, `pg_upgrade` or a dropped event trigger therefore causes a new installation.

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::Script;
use synapsedb_pg::client::Client;

use crate::catalog_writes::RECORD_VERSION;

/// The session settings for an installation. Clients keep running while an agent restarts, and an installation can take
/// exclusive locks, so it fails and is retried before a client's `deadlock_timeout` expires. The replica role hides the
/// installation from DDL capture.
const SETTINGS: &str = "set session_replication_role = replica; set client_min_messages = warning;
    set lock_timeout = '100ms'";

const VERSIONS: &str = include_str!("sql/schema_version.sql");

/// The scripts of schema `synapsedb`.
pub struct InternalSchema {
    /// The definitions, in the order of their installation.
    pub scripts: &'static [Script],
    /// The scripts that run at every start. They adapt users' objects, and change nothing that is already correct. Each
    /// has its own transaction, because it may lock users' tables.
    pub startup: &'static [Script],
}

impl InternalSchema {
    /// Installs the schema if it differs from this agent's. The caller may have begun a transaction, which then
    /// contains the whole installation.
    pub(super) async fn ensure(&self, client: &Client, is_in_transaction: bool) -> Result<()> {
        client.batch_execute(SETTINGS).await?;
        let (installed, wanted) = self.versions(client).await?;
        if installed.as_ref() != Some(&wanted) {
            if !is_in_transaction {
                client.batch_execute("begin").await?;
            }
            run(client, self.scripts).await?;
            let (_, version) = self.versions(client).await?;
            client.execute(RECORD_VERSION, &[&version]).await?;
            if !is_in_transaction {
                client.batch_execute("commit").await?;
            }
            tracing::info!(version, "installed schema synapsedb");
        }
        run(client, self.startup).await?;
        Ok(client.batch_execute("reset lock_timeout").await?)
    }

    /// The installation as one script for psql. The test fixture installs it in its template of a server.
    pub fn script(&self) -> String {
        let scripts: Vec<_> = self.scripts.iter().map(|(_, sql)| *sql).collect();
        let versions = VERSIONS.replace("$1", &format!("array{:?}", self.checksums()));
        let record =
            RECORD_VERSION.replace("$1", &format!("(select b from ({versions}) v (a, b))"));
        format!("{SETTINGS}; begin;\n{};\n{record}; commit;\n", scripts.join(";\n"))
    }

    /// The recorded version, and the version that follows from the scripts and the present state of the database.
    async fn versions(&self, client: &Client) -> Result<(Option<String>, String)> {
        let row = client.query_one(VERSIONS, &[&self.checksums()]).await?;
        Ok((row.get(0), row.get(1)))
    }

    fn checksums(&self) -> Vec<i64> {
        self.scripts.iter().map(|(_, sql)| crc32c::crc32c(sql.as_bytes()).into()).collect()
    }
}

async fn run(client: &Client, scripts: &[Script]) -> Result<()> {
    for (what, sql) in scripts {
        client.batch_execute(sql).await.with_context(|| format!("could not install {what}"))?;
    }
    Ok(())
}
