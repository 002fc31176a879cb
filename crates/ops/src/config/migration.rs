//! Migrates the configuration of a node that an earlier release has run.

use std::path::Path;

use anyhow::Result;
use synapsedb_cluster::os::files::{rewrite_atomic, write_atomic};
use synapsedb_core::configuration::Settings;
use synapsedb_router::PoolMode;

use super::sources::Sources;
use super::{AgentConfig, flat};

/// The file in the node's directory that has the version of its configuration. Versions 1 to 5 have no such file.
const VERSION_FILE: &str = "config-version";
const VERSION: &str = "6\n";
const FORMER_CONNECTIONS: u32 = 400;

impl AgentConfig {
    /// Migrates `file`, from which this configuration was loaded, before the agent opens the Raft log.
    ///
    /// A node that has relied on the former defaults keeps transaction pooling, because it may have more clients than
    /// a server has connections. It also keeps `max_connections`, which a physical standby must match. If the values
    /// cannot be recorded, they apply to this run only.
    pub fn migrate(&mut self, file: &Path) {
        let version_file = self.node.data_dir.join(VERSION_FILE);
        if version_file.exists() {
            return;
        }
        let has_run = self.raft.dir.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        let mut kept = Settings::new();
        if has_run && self.router.pool_mode == PoolMode::Auto {
            self.router.pool_mode = PoolMode::Transaction;
            kept.insert("router.pool_mode".to_owned(), "\"transaction\"".to_owned());
        }
        if has_run && self.postgres.max_connections == 0 {
            self.postgres.max_connections = FORMER_CONNECTIONS;
            kept.insert("postgres.max_connections".to_owned(), FORMER_CONNECTIONS.to_string());
        }
        if !kept.is_empty()
            && let Err(error) = record(file, &kept)
        {
            return tracing::warn!(
                "could not record the former defaults {kept:?} in {}: {error:#}; set these keys, because a \
                 reload of the configuration would otherwise apply the new defaults",
                file.display()
            );
        }
        if let Err(error) = write_atomic(&version_file, VERSION.as_bytes(), 0o600) {
            tracing::warn!("could not write {}: {error:#}", version_file.display());
        }
    }
}

fn record(file: &Path, settings: &Settings) -> Result<()> {
    let mut document = Sources::read(file)?.text.parse()?;
    flat::insert(&mut document, &[], settings)?;
    rewrite_atomic(file, document.to_string().as_bytes())
}
