//! The operations that run as jobs, and their steps.

use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::{Definition, Job, JobTable, Placement, Step};

use super::task::{Dispatch, Reseed, Scope};

/// The job queue of all operations, which therefore run one at a time.
const QUEUE: &str = "operations";
const UPDATE: &str = "update";
const RESEED: &str = "reseed";
pub(super) const RESTORE: &str = "restore";
pub(super) const RESTORE_TEST: &str = "restore_test";
pub(super) const KINDS: [&str; 4] = [UPDATE, RESEED, RESTORE, RESTORE_TEST];

/// The parameters of a job.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Operation {
    Update {
        nodes: Vec<NodeId>,
        scope: Scope,
        timeout_s: u64,
        #[serde(default)]
        is_stall_timeout: bool,
    },
    Reseed {
        node: NodeId,
        options: Reseed,
    },
    Restore {
        target: String,
    },
    /// A restore discards the Raft log with the job. The restored cluster submits this job under the same ID.
    FinishRestore {
        target: String,
        nodes: Vec<NodeId>,
        summary: String,
    },
    RestoreTest {
        node: NodeId,
        backup: String,
        database: Option<String>,
    },
}

impl Operation {
    /// Whether a job runs this operation. The order of an update's nodes depends on their state, and is ignored.
    pub(super) fn is_run_by(&self, job: &Job) -> bool {
        let normalized = |mut operation: Self| {
            // The job of an earlier release has no stall timeout.
            if let Self::Update { nodes, is_stall_timeout, .. } = &mut operation {
                nodes.sort();
                *is_stall_timeout = false;
            } else if let Self::Reseed { options, .. } = &mut operation {
                options.is_stall_timeout = false;
            }
            operation.definition()
        };
        serde_json::from_str(&job.definition.parameters)
            .is_ok_and(|other| normalized(other) == normalized(self.clone()))
    }

    pub(super) fn definition(&self) -> Definition {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let (kind, title, steps): (_, _, Vec<String>) = match self {
            Self::Update { nodes, .. } => {
                let steps = nodes.iter().map(|node| format!("Restart node {node}"));
                (UPDATE, "Rolling update".to_owned(), steps.collect())
            }
            Self::Reseed { node, options } => {
                let cause = if options.automatic.is_some() { " (orphaned DDL)" } else { "" };
                (RESEED, format!("Reseed node {node}{cause}"), names(&["Copy another node"]))
            }
            Self::Restore { target } => {
                (RESTORE, format!("Restore to {target}"), names(&["Restore all nodes"]))
            }
            Self::FinishRestore { target, .. } => {
                (RESTORE, format!("Restore to {target}"), names(&["Start the restored cluster"]))
            }
            Self::RestoreTest { backup, .. } => {
                (RESTORE_TEST, format!("Test backup {backup}"), names(&["Restore and check"]))
            }
        };
        Definition {
            kind: kind.to_owned(),
            title,
            database: None,
            queue: Some(QUEUE.to_owned()),
            parameters: serde_json::json!(self).to_string(),
            // A step only dispatches a task and waits for it, so it continues elsewhere when its own node stops.
            steps: steps.into_iter().map(|name| Step { name, placement: Placement::Any }).collect(),
        }
    }
}

/// The operations that have not finished, the running one first.
pub(super) fn unfinished(jobs: &JobTable) -> impl Iterator<Item = &Job> {
    jobs.unfinished().iter().filter(|job| job.definition.queue.as_deref() == Some(QUEUE))
}

/// The last task that a job has dispatched.
pub(super) fn dispatch_of(job: &Job) -> Option<Dispatch> {
    serde_json::from_str(job.checkpoint.as_deref()?).ok()
}
