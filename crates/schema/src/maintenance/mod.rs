//! Repeats ANALYZE, VACUUM FULL, CLUSTER and REINDEX, which a router or a migration has run, on the other nodes.
//!
//! The origin's agent collects the commands and submits them as a job with one step per node. The step of a node that
//! is down is skipped, so that it delays no other node. Its commands wait in a *deferred* job, which submits them again
//! when the node returns.
//!
//! **Runs on:** every node; only the Raft leader defers. **Invariant:** one node at a time runs the commands, with the
//! privileges of the role that sent them.
//!
//! **Layers:** `batch` ← `member` ← `collector` · `deferral` · `runner`

mod batch;
mod collector;
mod deferral;
mod member;
mod runner;

use std::sync::Arc;

use synapsedb_cluster::component::Component;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::maintenance_service::MaintenanceService;
use synapsedb_cluster::postgres;
use synapsedb_cluster::replication_service::ReplicationService;

use collector::Collector;
use member::{DEFERRED, KIND, Member};

/// Creates the component.
pub fn new(
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: Arc<dyn ReplicationService>,
    databases: &synapsedb_replication::databases::Handle,
    jobs: &synapsedb_jobs::Handle,
) -> Component<Arc<dyn MaintenanceService>> {
    let (cluster, server) = (cluster.clone(), postgres.local());
    let member = Arc::new(Member {
        cluster,
        server,
        replication,
        databases: databases.clone(),
        jobs: jobs.clone(),
    });
    let (running, resuming) = (Arc::clone(&member), Arc::clone(&member));
    jobs.register(KIND, move |step| runner::run(Arc::clone(&running), step));
    jobs.register(DEFERRED, move |step| deferral::resume(Arc::clone(&resuming), step));
    let collector = Arc::new(Collector::default());
    let service: Arc<dyn MaintenanceService> = collector.clone();
    Component::new(service).with_loop("maintenance", async move {
        tokio::join!(collector.run(&member), deferral::run(&member));
    })
}
