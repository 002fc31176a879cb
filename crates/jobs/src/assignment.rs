//! What a runner receives and returns.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synapsedb_core::job::{Attempt, Job, JobTable};
use tokio_util::sync::CancellationToken;
use utoipa::ToSchema;

/// A step that this node is to run.
#[derive(Clone)]
pub struct Assignment {
    /// The job at the time of the assignment.
    pub job: Arc<Job>,
    pub(crate) stop: CancellationToken,
    pub(crate) progress: Arc<Mutex<Option<Progress>>>,
}

/// The progress within a step. It is kept in the memory of the step's node, not in Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = JobProgress)]
pub struct Progress {
    /// The completed units of work, such as statements.
    pub done: u64,
    /// All units of work; 0 if unknown.
    pub total: u64,
    /// What the step is doing or waiting for.
    pub activity: String,
}

/// Why a runner did not complete its step. `?` converts other errors to [`StepError::Retry`].
#[derive(Debug)]
pub enum StepError {
    /// The job fails. The message states what failed, what has been changed and what to do.
    Failed(String),
    /// The runner stopped on request. The message states what has been changed.
    Cancelled(String),
    /// A temporary failure, such as a lost connection. The runner is called again after a pause.
    Retry(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for StepError {
    fn from(error: E) -> Self {
        Self::Retry(error.into())
    }
}

impl Assignment {
    /// The index of the step, and the number of its assignment.
    pub fn attempt(&self) -> Attempt {
        self.job.attempt()
    }

    /// The job as it is in `jobs`, unless the step has ended or has been reassigned.
    pub fn current<'a>(&self, jobs: &'a JobTable) -> Option<&'a Job> {
        let job = jobs.get(&self.job.id);
        job.filter(|job| !job.state.is_finished() && job.attempt() == self.attempt())
    }

    /// Decodes the job's parameters from JSON.
    ///
    /// # Errors
    /// [`StepError::Failed`] if they have another format.
    pub fn parameters<T: DeserializeOwned>(&self) -> Result<T, StepError> {
        serde_json::from_str(&self.job.definition.parameters)
            .map_err(|error| StepError::Failed(format!("invalid job parameters: {error}")))
    }

    /// Publishes the progress. This only writes to memory.
    pub fn report(&self, done: u64, total: u64, activity: impl Into<String>) {
        *self.progress.lock() = Some(Progress { done, total, activity: activity.into() });
    }

    /// Whether the runner must stop, because the job is being cancelled or the step is no longer this node's. This can
    /// be true from the start.
    pub fn must_stop(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits until [`Assignment::must_stop`].
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }
}
