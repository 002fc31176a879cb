//! The state that the parts of the component share in an agent.

use std::path::PathBuf;

use anyhow::{Result, bail};
use synapsedb_backup::store::Store;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;

use super::context::cluster_dir;
use super::request::{self, Operation, RESTORE, RESTORE_TEST};
use super::task::{Dispatch, Task};
use crate::config::AgentConfig;
use crate::layout::{self, Cluster};

pub(super) struct Agent {
    pub(super) dir: PathBuf,
    pub(super) cluster: ClusterHandles,
    pub(super) postgres: postgres::Handle,
    pub(super) jobs: synapsedb_jobs::Handle,
}

impl Agent {
    /// The nodes with their addresses.
    pub(super) fn layout(&self) -> Result<Cluster> {
        let mut layout = layout::load(cluster_dir(&self.dir))?;
        layout.refresh(&self.cluster.raft.state());
        Ok(layout)
    }

    /// The store that a worker would use.
    pub(super) fn store(&self) -> Result<Store> {
        AgentConfig::of_node(&self.dir)?.backup_store()
    }

    /// The task of the running operation. A stale job table has none, because its operation may have ended.
    pub(super) fn current_dispatch(&self) -> Option<Dispatch> {
        let jobs = self.jobs.table();
        // The installation of a restore is final, even if a cancellation has ended its job.
        let restore =
            jobs.all().rfind(|job| job.definition.kind == RESTORE).and_then(request::dispatch_of);
        let running = request::unfinished(&jobs).next().filter(|_| self.has_current_state());
        (restore.filter(|dispatch| matches!(dispatch.task, Task::InstallRestore(_))))
            .or_else(|| running.and_then(request::dispatch_of))
    }

    pub(super) fn has_current_state(&self) -> bool {
        self.cluster.raft.has_current_state() && self.cluster.raft.leader().is_some()
    }

    /// Submits a job and returns its ID, or returns the ID of an unfinished job for the same operation. A restore test
    /// yields to other operations.
    pub(super) async fn submit(&self, operation: &Operation) -> Result<String> {
        let (definition, jobs) = (operation.definition(), self.jobs.table());
        for job in request::unfinished(&jobs).collect::<Vec<_>>() {
            if operation.is_run_by(job) {
                return Ok(job.id.clone());
            }
            if job.definition.kind != RESTORE_TEST || definition.kind == RESTORE_TEST {
                bail!(
                    "another operation is in progress: {}. Nothing was changed. Follow it with `synapsedb job wait {}`",
                    job.definition.title,
                    job.id
                );
            }
            self.jobs.cancel(&job.id).await?;
        }
        let id = synapsedb_jobs::new_id();
        self.jobs.submit(&id, definition).await?;
        Ok(id)
    }
}

/// Runs blocking requests or file operations.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work).await?
}
