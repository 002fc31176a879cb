//! Rolling updates, reseeds, restores and restore tests.
//!
//! An operation is a job that dispatches *tasks* to nodes. A node records its task in its directory, and a worker
//! process runs it, because most tasks stop the agent. The agent resumes a task whose worker was killed.
//!
//! **Runs on:** every node. **Invariant:** a node has at most one task, its agent does not start while the task
//! replaces its data, and no node discards its data for a restore before a majority has staged the restored data.
//!
//! **Layers:** `task` ← `context` · `process` · `report` · `request` ← `agent` · `local` · `stopped_node` ← `reseed` ·
//! `restart` · `restore` · `restore_test` · `schedule` · `local_restore` ← `worker` · `coordinator` · `follower` ·
//! `api` · `auto_reseed` ← `launch`

mod agent;
pub mod api;
mod auto_reseed;
mod context;
mod coordinator;
mod follower;
pub mod launch;
mod local;
pub mod local_restore;
mod process;
mod report;
mod request;
mod reseed;
mod restart;
mod restore;
mod restore_test;
mod schedule;
mod stopped_node;
mod task;
pub mod worker;

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_replication::databases;
use utoipa::OpenApi as _;

use crate::client::health::RESEED_CHECK;

pub use coordinator::start_backup;
pub use follower::{await_task, fetch_task, is_agent_blocked};
pub use local::LOCK_FILE;
pub(crate) use process::replace_agent;
pub use process::{is_restart_requested, stop_agent};
pub use report::current_restore;
pub use task::{Clearance, Reseed};

/// Creates the component. It reads backups, so it belongs on the data runtime.
pub fn new(
    node_dir: &Path,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    databases: &databases::Handle,
    jobs: &synapsedb_jobs::Handle,
) -> Component<()> {
    let (dir, cluster, postgres) = (node_dir.to_owned(), cluster.clone(), postgres.clone());
    let agent = Arc::new(agent::Agent { dir, cluster, postgres, jobs: jobs.clone() });
    for kind in request::KINDS {
        let agent = agent.clone();
        jobs.register(kind, move |step| coordinator::run(agent.clone(), step));
    }
    let obstacle = Arc::new(Mutex::new(None));
    Component::new(())
        .with_loop(
            "automatic reseed",
            auto_reseed::run(agent.clone(), databases.clone(), obstacle.clone()),
        )
        .with_readiness_check(RESEED_CHECK, move || obstacle.lock().clone())
        .with_routes(Port::Raft, api::routes(agent.clone()), api::Document::openapi())
        .with_routes(
            Port::Backup,
            api::backup_routes(agent.clone()),
            api::BackupDocument::openapi(),
        )
        .with_loop("operations", async move {
            tokio::join!(follower::run(agent.clone()), schedule::run(agent.clone()));
        })
}
