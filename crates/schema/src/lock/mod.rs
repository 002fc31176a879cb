//! The global DDL lock, and the draining of writes before DDL that could invalidate them. The server's side is in the
//! files `ddl_lock.sql`, `drain.sql` and `write_barrier.sql` of replication's schema, and the rules are in
//! [`synapsedb_core::ddl_lock`].
//!
//! **Runs on:** every node. **Invariant:** at most one node's gate is open, and a node opens its gate only after it has
//! applied all DDL that the reachable nodes have.
//!
//! **Layers:** `config` · `sessions` ← `agent` ← `gate` · `requests` · `barrier` ← `member` · `drain` ←
//! `holder` · `api`

mod agent;
mod api;
mod barrier;
mod config;
mod drain;
mod gate;
mod holder;
mod member;
mod requests;
mod sessions;

use std::collections::BTreeMap;
use std::sync::Arc;

use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_core::deadlock::DdlWait;
use synapsedb_replication as replication;
use utoipa::OpenApi as _;

use agent::Agent;
use barrier::Barriers;
pub use config::{Config, WithoutMajority};

/// Reports what DDL on this node waits for.
#[derive(Clone)]
pub struct Handle {
    agent: Arc<Agent>,
}

impl Handle {
    /// The backends that wait for the DDL lock or for a drain, by process ID. Only the agent's memory is read.
    pub fn waits(&self) -> BTreeMap<u32, DdlWait> {
        self.agent.waits()
    }
}

/// Creates the component.
pub fn new(
    config: Config,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
) -> Component<Handle> {
    let mut metrics = Registry::default();
    let agent = Arc::new(Agent::new(config, cluster, postgres, replication, &mut metrics));
    let barriers = Barriers::serve(&agent);
    member::serve(&agent);
    Component::new(Handle { agent: agent.clone() })
        .with_metrics(metrics)
        .with_routes(Port::Raft, api::routes(agent.clone()), api::Document::openapi())
        .with_loop("DDL lock", async move {
            // Replication installs the functions that these loops call.
            drop(agent.replication.may_publish().wait_for(|installed| *installed).await);
            tokio::join!(
                gate::run(&agent),
                requests::run(&agent),
                holder::run(&agent),
                drain::run(&agent),
                barriers.run(),
            );
        })
}
