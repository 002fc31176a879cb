//! Migrations: SQL files that a job applies on one node and that replication carries to the others.
//!
//! A file runs in a session that is logged in as the submitter's role. Each of its transactions inserts a row into the
//! replicated history, and is announced by a checkpoint in Raft before it commits.
//!
//! **Runs on:** every node. **Invariant:** a transaction of a file commits at most once in the cluster. No node runs a
//! migration while it cannot tell whether an announced transaction has committed.
//!
//! **Layers:** `submission` ← `script` · `store` ← `history` · `server` ← `member` ← `confirm` · `plan` · `recovery` ←
//! `execute` ← `api`

pub mod api;
mod confirm;
mod execute;
mod history;
mod member;
mod plan;
mod recovery;
mod script;
mod server;
mod store;
mod submission;

use std::path::Path;
use std::sync::Arc;

use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::maintenance_service::MaintenanceService;
use synapsedb_cluster::postgres;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_jobs::Assignment;

pub use history::MigrationBody;
use member::Member;
pub use plan::{PlanBody, PlannedFile, PlannedLock, PlannedStatement};
pub use submission::{File, Submission};

/// Creates the component. It belongs on the data runtime.
pub fn new(
    node_dir: &Path,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: Arc<dyn ReplicationService>,
    maintenance: Arc<dyn MaintenanceService>,
    jobs: &synapsedb_jobs::Handle,
) -> Component<()> {
    let member = Arc::new(Member {
        cluster: cluster.clone(),
        server: server::Server::new(postgres.local()),
        store: store::Store::new(node_dir.join("secrets/migrations")),
        replication,
        maintenance,
        jobs: jobs.clone(),
        retries: parking_lot::Mutex::default(),
    });
    member::serve(&member);
    let runner = member.clone();
    jobs.register(submission::JOB_KIND, move |step: Assignment| {
        let member = runner.clone();
        async move {
            match step.attempt().step {
                0 => execute::run(&member, &step).await,
                _ => confirm::run(&member, &step).await,
            }
        }
    });
    Component::new(())
        .with_routes(Port::Raft, api::routes(member.clone()), api::document())
        .with_task("migrations", async move |stop| {
            stop.run_until_cancelled(member.store.expire(&member.jobs, &member.cluster.raft)).await;
            Ok(())
        })
}
