//! `GET /operations/progress` and `/operations/decoded`: the work that a node must finish before it has caught up.
//!
//! **Runs on:** every node. **Invariant:** a node that has caught up reports no work, so that ordinary replication
//! never extends a wait for something else.
//!
//! **Layers:** `copies` ← `observer` ← `api`

mod api;
mod copies;
mod observer;

use std::sync::Arc;

use parking_lot::Mutex;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_replication::databases;
use utoipa::OpenApi as _;

use crate::config::AgentConfig;

/// Creates the component.
pub fn new(
    config: &AgentConfig,
    cluster: &ClusterHandles,
    replication: &synapsedb_replication::Handle,
    databases: &databases::Handle,
) -> Component<()> {
    let observer = observer::Observer {
        node: cluster.identity.node,
        server: Mutex::new(config.server_control().monitor()),
        replication: replication.clone(),
        databases: databases.clone(),
        copies: copies::Copies::serve(&cluster.peers),
    };
    Component::new(()).with_routes(
        Port::Raft,
        api::routes(Arc::new(observer)),
        api::Document::openapi(),
    )
}
