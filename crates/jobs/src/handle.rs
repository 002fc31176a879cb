//! Registers runners, and submits, cancels and observes jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::raft::ProposeError;
use synapsedb_core::job::{Action, Change, Definition, Job, JobTable};
use synapsedb_core::state::{Command, Level, Outcome, Refusal};
use synapsedb_core::time::Timestamp;
use tokio::sync::watch;

use crate::assignment::{Assignment, Progress, StepError};

const PROGRESS: &str = "jobs.progress";
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type Runner =
    Arc<dyn Fn(Assignment) -> BoxFuture<'static, Result<String, StepError>> + Send + Sync>;

/// The jobs of the cluster.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) cluster: ClusterHandles,
    pub(crate) runners: watch::Sender<BTreeMap<&'static str, Runner>>,
    /// The steps that are running on this node, by job.
    pub(crate) running: Mutex<BTreeMap<String, Assignment>>,
}

/// Why a job was not submitted or cancelled.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The request was refused.
    #[error(transparent)]
    Refused(Refusal),
    /// Raft did not commit the request in time, or an agent is too old.
    #[error(transparent)]
    Unavailable(#[from] ProposeError),
}

/// A random job identifier.
pub fn new_id() -> String {
    // These digits of a version 4 UUID are all random.
    uuid::Uuid::new_v4().simple().to_string()[..12].to_owned()
}

impl Handle {
    pub(crate) fn new(cluster: &ClusterHandles) -> Self {
        let (runners, running) = (watch::Sender::default(), Mutex::default());
        let shared = Arc::new(Shared { cluster: cluster.clone(), runners, running });
        cluster.peers.serve_json(PROGRESS, &shared, async |shared: Arc<Shared>, _, id: String| {
            Ok(shared.own_progress(&id))
        });
        Self { shared }
    }

    /// Registers the code that runs the steps of a kind on this node. On success it returns a human-readable message.
    ///
    /// A runner must be idempotent: it is called again after a restart and after [`StepError::Retry`], and on another
    /// node if this node is lost. It must return soon after [`Assignment::stopped`]. When the agent stops, its future
    /// is dropped.
    pub fn register<F>(
        &self,
        kind: &'static str,
        runner: impl Fn(Assignment) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<String, StepError>> + Send + 'static,
    {
        let runner: Runner = Arc::new(move |assignment| Box::pin(runner(assignment)));
        self.shared.runners.send_modify(|runners| {
            runners.insert(kind, runner);
        });
    }

    /// Whether the cluster already has the protocol level of jobs. If not, [`Handle::submit`] raises the level, which
    /// prevents a downgrade; only a user's request may do that.
    pub fn is_enabled(&self) -> bool {
        self.shared.cluster.raft.state().level >= Level::TERMS
    }

    /// Creates a job. Submitting the same job again has no effect.
    ///
    /// # Errors
    /// See [`RequestError`]. After a timeout, the job may still be created.
    pub async fn submit(&self, id: &str, definition: Definition) -> Result<(), RequestError> {
        self.propose(id, Action::Submit(definition)).await
    }

    /// Requests the cancellation of a job, without waiting for its step to stop.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn cancel(&self, id: &str) -> Result<(), RequestError> {
        if !self.is_enabled() {
            let unknown = synapsedb_core::job::Refusal::Unknown(id.to_owned());
            return Err(RequestError::Refused(Refusal::Job(unknown)));
        }
        self.propose(id, Action::Cancel).await
    }

    /// Saves a checkpoint in Raft, where later attempts find it in [`Job::checkpoint`].
    ///
    /// # Errors
    /// See [`RequestError`]. The checkpoint is refused if the step is no longer assigned to the caller.
    pub async fn checkpoint(&self, step: &Assignment, data: String) -> Result<(), RequestError> {
        let action = Action::Checkpoint { expected: step.attempt(), data: data.clone() };
        self.propose(&step.job.id, action).await?;
        // The next attempt may run on this node.
        let is_applied = |jobs: &Arc<JobTable>| {
            step.current(jobs).is_none_or(|job| job.checkpoint.as_ref() == Some(&data))
        };
        let _ = self.watch().wait_for(is_applied).await;
        Ok(())
    }

    /// The jobs as this node has applied them.
    pub fn table(&self) -> Arc<JobTable> {
        self.watch().borrow().clone()
    }

    /// Subscribes to changes of the jobs.
    pub fn watch(&self) -> watch::Receiver<Arc<JobTable>> {
        self.shared.cluster.raft.jobs()
    }

    /// The progress within the current step, if the step's node responds and has reported any.
    pub async fn progress(&self, job: &Job) -> Option<Progress> {
        let (cluster, node) = (&self.shared.cluster, job.node?);
        if node == cluster.identity.node {
            return self.shared.own_progress(&job.id);
        }
        let call = cluster.peers.call_json(node, PROGRESS, &job.id, PROGRESS_TIMEOUT);
        call.await.unwrap_or_default()
    }

    pub(crate) async fn propose(&self, id: &str, action: Action) -> Result<(), RequestError> {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let at = Timestamp::from_unix_us(i64::try_from(since_epoch.as_micros()).unwrap_or(0));
        let command = Command::Job(Change { id: id.to_owned(), at, action });
        match self.shared.cluster.raft.propose(command).await? {
            Outcome::Applied | Outcome::Unchanged => Ok(()),
            Outcome::Refused(refusal) => Err(RequestError::Refused(refusal)),
        }
    }
}

impl Shared {
    fn own_progress(&self, id: &str) -> Option<Progress> {
        self.running.lock().get(id).and_then(|assignment| assignment.progress.lock().clone())
    }
}
