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

use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Weak;

use anyhow::Context as _;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::maintenance_service::MaintenanceService;
use synapsedb_cluster::postgres;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_core::database::DatabaseId;
use synapsedb_jobs::Assignment;
use synapsedb_jobs::StepError;
use utoipa::OpenApi as _;

pub use history::MigrationBody;
use member::Member;
pub use plan::{PlanBody, PlannedFile, PlannedLock, PlannedStatement};
pub use submission::{File, Submission};

/// Passes each migration job to the component of its database.
pub struct Dispatcher {
    store: PathBuf,
    maintenance: Arc<dyn MaintenanceService>,
    jobs: synapsedb_jobs::Handle,
    databases: synapsedb_replication::databases::Handle,
    members: parking_lot::Mutex<BTreeMap<DatabaseId, Weak<Member>>>,
}

impl Dispatcher {
    /// Registers the kind of job.
    pub fn register(
        node_dir: &Path,
        maintenance: Arc<dyn MaintenanceService>,
        databases: &synapsedb_replication::databases::Handle,
        jobs: &synapsedb_jobs::Handle,
    ) -> Arc<Self> {
        let dispatcher = Arc::new(Self {
            store: node_dir.join("secrets/migrations"),
            maintenance,
            jobs: jobs.clone(),
            databases: databases.clone(),
            members: parking_lot::Mutex::default(),
        });
        let runner = dispatcher.clone();
        jobs.register(submission::JOB_KIND, move |step: Assignment| runner.clone().run(step));
        dispatcher
    }

    async fn run(self: Arc<Self>, step: Assignment) -> Result<String, StepError> {
        let (_, id) = DatabaseId::split(&step.job.definition.parameters);
        let member = |id| {
            self.members.lock().get(&id).and_then(Weak::upgrade).context("the agent is starting")
        };
        if member(DatabaseId::MAIN)?.cluster.raft.state().databases.dropped.contains(&id) {
            return Err(StepError::Failed("the database has been dropped".to_owned()));
        }
        let _in_use = if id.is_main() { None } else { Some(self.databases.open(id).await?) };
        let member = member(id)?;
        match step.attempt().step {
            0 => execute::run(&member, &step).await,
            _ => confirm::run(&member, &step).await,
        }
    }
}

/// Creates the component for one database. It belongs on the data runtime.
pub fn new(
    dispatcher: &Dispatcher,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: Arc<dyn ReplicationService>,
) -> Component<()> {
    let member = Arc::new(Member {
        cluster: cluster.clone(),
        server: server::Server::new(postgres.local()),
        store: store::Store::new(dispatcher.store.clone()),
        replication,
        maintenance: dispatcher.maintenance.clone(),
        jobs: dispatcher.jobs.clone(),
        retries: parking_lot::Mutex::default(),
    });
    member::serve(&member);
    dispatcher.members.lock().insert(cluster.raft.database(), Arc::downgrade(&member));
    Component::new(())
        .with_routes(Port::Raft, api::routes(member.clone()), api::Document::openapi())
        .with_loop("migrations", async move {
            member.store.expire(&member.jobs, &member.cluster.raft).await;
        })
}
