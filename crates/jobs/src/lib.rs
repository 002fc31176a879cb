//! Jobs: long-running operations whose intent is recorded in Raft, and which the agents reconcile.
//!
//! A component registers a runner for its kind of job on every node, and submits jobs on any node. The rules are in
//! [`synapsedb_core::job`]. Without unfinished jobs, this component does not wake up.
//!
//! **Runs on:** every node; only the Raft leader assigns steps. **Invariant:** a step ends exactly once, and only after
//! the previous step. Its runner can run more than once, and briefly on two nodes if one of them is cut off.
//!
//! **Layers:** `assignment` · `liveness` ← `handle` ← `api` · `scheduler` · `worker`

pub mod api;
mod assignment;
mod handle;
mod liveness;
mod scheduler;
mod worker;

use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use utoipa::OpenApi as _;

pub use assignment::{Assignment, Progress, StepError};
pub use handle::{Handle, RequestError, new_id};
pub use liveness::Liveness;

/// Creates the component. Runners work on data, so it belongs on the data runtime.
pub fn new(cluster: &ClusterHandles) -> Component<Handle> {
    let handle = Handle::new(cluster);
    let mut metrics = Registry::default();
    let gauges = scheduler::Gauges::default();
    metrics.register(
        "synapsedb_jobs",
        "Unfinished jobs and retained finished jobs of the cluster",
        gauges.clone(),
    );
    Component::new(handle.clone())
        .with_metrics(metrics)
        .with_routes(Port::Raft, api::routes(handle.clone()), api::Document::openapi())
        .with_task("jobs", async move |stop| {
            let both =
                async { tokio::join!(scheduler::run(&handle, &gauges), worker::run(&handle)) };
            stop.run_until_cancelled(both).await;
            // The runners hold this handle. The cycle would keep the Raft store locked against the next agent.
            handle.shared.runners.send_modify(|runners| runners.clear());
            Ok(())
        })
}
