//! The global deadlock detector: finds the deadlocks that no single PostgreSQL server can see, and aborts one
//! transaction of each.
//!
//! Every such deadlock involves a coordinator that waits for votes, an apply worker that makes no progress, or DDL that
//! waits for another node. An agent notices these in its own memory and wakes the detector, so an idle cluster runs no
//! queries. The rules are in [`synapsedb_core::deadlock`].
//!
//! **Runs on:** every node; only the Raft leader chooses victims. **Invariant:** a transaction is aborted only if it is
//! deadlocked by waits that were identical in two successive collections. An agent's own session is never aborted.
//!
//! **Layers:** `dot` · `statistics` ← `agent` ← `abort` · `collect` · `stalls` ← `task` · `api`

mod abort;
mod agent;
mod api;
mod collect;
mod dot;
mod stalls;
mod statistics;
mod task;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use utoipa::OpenApi as _;

use agent::Agent;
pub use agent::Dependencies;
use statistics::Statistics;

/// Creates the component.
pub fn new(dependencies: Dependencies) -> Component<()> {
    let mut registry = Registry::default();
    let agent = Arc::new(Agent::new(dependencies, Statistics::register(&mut registry)));
    abort::serve(&agent);
    collect::serve(&agent);
    stalls::serve(&agent);
    api::serve(&agent);
    Component::new(())
        .with_metrics(registry)
        .with_routes(Port::Deadlock, api::routes(agent.clone()), api::Document::openapi())
        .with_loop("deadlock detector", async move {
            tokio::join!(stalls::watch(&agent), task::run(&agent));
        })
}
