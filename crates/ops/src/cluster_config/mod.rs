//! Validates changes of the cluster configuration, applies the configuration to this node, and rolls back the settings
//! with which the node does not start.
//!
//! **Runs on:** every node. **Invariant:** a setting is on disk in the node's cache before it is applied, and its
//! previous value is kept until the node has run with the new one.
//!
//! **Layers:** `body` · `server` ← `agent` · `text` ← `auto_conf` · `labels` · `report` ← `backup_preflight` · `task`
//! ← `change` ← `api`

mod agent;
mod api;
mod auto_conf;
mod backup_preflight;
pub mod body;
mod change;
mod labels;
mod report;
mod server;
mod task;
pub mod text;

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use futures_util::future::BoxFuture;
use synapsedb_backup::NodeSettings;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_core::configuration::Settings;
use synapsedb_router as router;
use utoipa::OpenApi as _;

pub(crate) use agent::{Agent, key_fingerprint};
pub(crate) use api::unauthorized;
pub(crate) use report::status;
pub use task::record_failure;

use crate::config::AgentConfig;

/// The configuration of the running agent.
#[derive(Clone)]
pub struct Handle(pub(crate) Arc<Agent>);

impl Handle {
    /// Reports that all components have started with the configuration.
    pub fn agent_started(&self) {
        self.0.started.cancel();
    }

    /// The view of the backup component.
    pub fn for_backups(&self) -> Arc<dyn NodeSettings> {
        Arc::new(self.clone())
    }
}

impl NodeSettings for Handle {
    fn preflight(&self) -> BoxFuture<'_, Result<Settings>> {
        Box::pin(backup_preflight::run(self.0.clone()))
    }

    fn current(&self) -> Result<synapsedb_backup::Config> {
        Ok(self.0.load_for_backups()?.backup)
    }
}

/// Creates the component for an agent that has loaded `config` from `file`.
///
/// # Errors
/// The node's copy of the cluster configuration cannot be read.
pub fn new(
    config: AgentConfig,
    file: &Path,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    router: &router::Handle,
) -> Result<Component<Handle>> {
    let agent = Arc::new(Agent::new(config, file, cluster, postgres, router)?);
    report::serve(&agent);
    change::serve(&agent);
    backup_preflight::serve(&agent);
    let (applying, warning) = (agent.clone(), agent.clone());
    Ok(Component::new(Handle(agent.clone()))
        .with_task("configuration", |stop| task::run(applying, stop))
        .with_loop("zone and priority", labels::run(agent.clone()))
        .with_warnings("configuration", move || warning.warnings())
        .with_routes(Port::Raft, api::routes(agent), api::Document::openapi()))
}
