//! Detects schema drift: compares the definitions of the users' objects on all nodes.
//!
//! A comparison follows DDL and the start of an agent, and can be requested with `GET /schema/diff`. Any node can
//! coordinate it. The coordinator sends the result to the others, which then need no comparison of their own. The rules
//! are in [`synapsedb_core::drift`].
//!
//! **Runs on:** every node. **Invariant:** a difference is reported only if the nodes had applied the same DDL, and no
//! further DDL committed while their catalogs were read.
//!
//! **Layers:** `protocol` ← `agent` ← `local` ← `compare` ← `task` · `api`

mod agent;
mod api;
mod compare;
mod local;
mod protocol;
mod task;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_replication as replication;
use utoipa::OpenApi as _;

use agent::Agent;

/// Creates the component. Comparisons run on the caller's runtime.
pub fn new(
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
) -> Component<()> {
    let mut registry = Registry::default();
    let agent = Arc::new(Agent::new(cluster, postgres, replication, &mut registry));
    local::serve(&agent);
    let warning = agent.clone();
    Component::new(())
        .with_metrics(registry)
        .with_routes(Port::Raft, api::routes(agent.clone()), api::Document::openapi())
        .with_warnings("schema", move || warning.warning().into_iter().collect())
        .with_loop("schema drift", async move { task::run(&agent).await })
}
