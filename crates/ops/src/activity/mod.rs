//! The sessions of all clients in the cluster, for the view `synapsedb.activity` and for `GET /activity`.
//!
//! **Runs on:** every node. **Invariant:** a statement is attributed to a client only if the client held the server
//! connection while the statement was read. The agent's own sessions are neither listed nor signaled.
//!
//! **Layers:** `session` ← `agent` ← `collect` ← `api` · `task`

mod agent;
mod api;
mod collect;
mod session;
mod task;

use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use utoipa::OpenApi as _;

/// Creates the component.
pub fn new(
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &synapsedb_replication::Handle,
    router: &synapsedb_router::Handle,
) -> Component<()> {
    let agent = agent::Agent {
        cluster: cluster.clone(),
        replication: replication.clone(),
        router: router.clone(),
    };
    let (agent, postgres) = (agent.serve(), postgres.clone());
    Component::new(())
        .with_routes(Port::Raft, api::routes(agent.clone()), api::Document::openapi())
        .with_loop("activity", async move { task::run(&agent, &postgres).await })
}
