//! The copy of the cluster configuration that is stored with each backup. This crate does not interpret it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use futures_util::future::BoxFuture;

use super::config::Config;
use super::record::{BASE, Record};
use super::store::Store;
use super::wal;

/// Configuration values by key.
pub type Configuration = BTreeMap<String, String>;

/// The node's configuration, which can change while the agent runs.
pub trait NodeSettings: Send + Sync {
    /// Runs on the source node before a backup writes anything. Returns the configuration to store with the backup, or
    /// the reason to refuse the backup.
    fn preflight(&self) -> BoxFuture<'_, Result<Configuration>>;

    /// Reads the `[backup]` section again. Blocks.
    fn current(&self) -> Result<Config>;
}

/// Reads the configuration of a backup. It is empty for the backups of earlier releases.
///
/// # Errors
/// The object is missing or damaged, or was encrypted with another key.
pub async fn read(store: &Store, record: &Record) -> Result<Configuration> {
    if !record.has_configuration {
        return Ok(Configuration::new());
    }
    let name = name(&record.id);
    let bytes = wal::unpacked(store, &name).await?;
    serde_json::from_slice(&bytes).with_context(|| format!("{name} is damaged"))
}

pub(super) async fn write(store: &Store, id: &str, configuration: &Configuration) -> Result<()> {
    let text = serde_json::to_vec_pretty(configuration)?;
    store.put(&name(id), wal::packed(store, move |out| out.write_all(&text)).await?).await
}

fn name(id: &str) -> String {
    format!("{BASE}/{id}/configuration.json.zst")
}
