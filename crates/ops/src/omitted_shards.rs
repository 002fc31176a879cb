//! Leaves the partially stored tables out of the copy for a new node, which then receives only its own shards.

use std::fs::{self, File};
use std::path::Path;

use anyhow::Result;
use synapsedb_pg::backup_filter::{OMITTED, Relations};
use synapsedb_pg::{Config, client};
use synapsedb_replication::seed::ServerDatabase;

/// The relations that a copy of this server does not need.
pub(crate) async fn relations(server: &Config) -> Result<Relations> {
    let mut relations = Relations::new();
    for database in ServerDatabase::all(server).await? {
        // A database that is being dropped or renamed is copied completely.
        let Ok(client) = client::connect(&database.config.named("synapsedb seed")).await else {
            continue;
        };
        if client
            .query_one("select to_regclass('synapsedb.placement') is not null", &[])
            .await?
            .get(0)
        {
            let rows = client.query(include_str!("omitted_shards.sql"), &[]).await?;
            relations.extend(rows.iter().map(|row| row.get::<_, String>(0)));
        }
    }
    Ok(relations)
}

/// Turns the placeholders of omitted files into sparse files. Returns their total size.
pub(crate) fn create_files(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()? {
        if entry.file_type()?.is_dir() {
            bytes += create_files(&entry.path())?;
        } else if let Some((name, size)) = entry.file_name().to_string_lossy().split_once(OMITTED) {
            let size = size.parse()?;
            File::options().write(true).open(entry.path())?.set_len(size)?;
            fs::rename(entry.path(), dir.join(name))?;
            bytes += size;
        }
    }
    Ok(bytes)
}

/// Discards the pages that WAL replay has written to those files. The copy must have the new node's identity.
pub(crate) async fn truncate(database: &ServerDatabase) -> Result<()> {
    let client = client::connect(&database.config.named("synapsedb seed")).await?;
    Ok(client
        .batch_execute(
            "set session_replication_role = replica; select synapsedb.truncate_unstored()",
        )
        .await?)
}
