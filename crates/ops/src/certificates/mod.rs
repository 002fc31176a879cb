//! Shares the CA key among the members, and rotates the CA.
//!
//! **Runs on:** every node. **Invariant:** a CA key leaves a host only over mutual TLS, to an active member, and only
//! if it is marked as shared or was generated for a rotation.
//!
//! **Layers:** `servers` ← `agent` ← `api` · `task` ← `commands`

mod agent;
mod api;
mod commands;
mod servers;
mod task;

use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use utoipa::OpenApi as _;

pub use api::CertificatesBody;
pub(crate) use commands::await_shared_key;
pub use commands::{RotationProgress, rotate, share, status};

use crate::config::AgentConfig;

/// Creates the component.
pub fn new(config: &AgentConfig, cluster: &ClusterHandles) -> Component<()> {
    let agent = agent::Agent::serve(config, cluster);
    let warned = agent.clone();
    Component::new(())
        .with_routes(Port::Raft, api::routes(agent.clone()), api::Document::openapi())
        .with_warnings("certificate_expiry", move || warned.warnings.lock().clone())
        .with_loop("certificate authority", task::run(agent))
}
