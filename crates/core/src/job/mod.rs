//! Jobs: long-running operations whose intent Raft records, and which the agents carry out step by step.
//!
//! The steps of a job run in order, each on one node at a time. The Raft leader assigns them ([`plan`]), and the
//! assigned node reports the result. Both are a [`Change`] that names the [`Attempt`] its proposer knew, so a stale
//! leader or a node that has lost its step changes nothing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::time::Timestamp;

mod schedule;
#[cfg(test)]
mod tests;

pub use schedule::{Availability, plan};

/// How many jobs can be unfinished.
pub const UNFINISHED_MAX: usize = 256;
/// How many finished jobs are retained.
pub const FINISHED_MAX: usize = 100;
/// How many steps a job can have.
pub const STEPS_MAX: usize = 256;
/// The size limit of a [`Definition`]. Larger input belongs in the database.
pub const DEFINITION_BYTES_MAX: usize = 64 * 1024;
/// The size limit of the unfinished jobs together, and also of the finished jobs together.
pub const TABLE_BYTES_MAX: usize = 512 * 1024;
/// A longer result message is truncated.
pub const MESSAGE_BYTES_MAX: usize = 2_000;
/// The size limit of a checkpoint.
pub const CHECKPOINT_BYTES_MAX: usize = 16 * 1024;
/// The kind of the job that maintains a pglogical link. It is unfinished as long as the link exists.
pub const LINK: &str = "link";
const ID_BYTES_MAX: usize = 64;

/// The immutable definition of a job's work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// Selects the code that runs the steps.
    pub kind: String,
    /// A short description. Every reader of the HTTP API can see it.
    pub title: String,
    /// The database that the job concerns, if any.
    pub database: Option<String>,
    /// Jobs of the same queue run one at a time, in the order of submission.
    pub queue: Option<String>,
    /// Input in a format that the kind defines. It is stored unencrypted, so it must not contain secrets.
    pub parameters: String,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

/// A part of a job that runs on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// A short description.
    pub name: String,
    /// Where the step runs.
    pub placement: Placement,
}

/// Where a step runs, and what happens if that node is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// On any node, preferably the primary. If the node is lost, the step moves to another node.
    Any,
    /// On this node. The job waits for the node, and skips the step only if the node is removed.
    Node(NodeId),
    /// On this node. If the node is lost, the step is skipped.
    NodeIfRunning(NodeId),
}

/// The position of a job: a step, and how often that step has been assigned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempt {
    /// The index of the step.
    pub step: usize,
    /// Zero until the step is assigned.
    pub number: u32,
}

/// How a step ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// The job continues.
    Succeeded,
    /// The step's node is lost or removed. The job continues.
    Skipped,
    /// The job has failed.
    Failed,
    /// The job is cancelled.
    Cancelled,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepResult {
    /// How the step ended.
    pub ending: Ending,
    /// The node to which the step was last assigned.
    pub node: Option<NodeId>,
    /// A human-readable description of the result.
    pub message: String,
}

/// The state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// No step has been assigned yet.
    Queued,
    /// A step has been assigned.
    Running,
    /// Cancellation was requested, and the current step has not stopped yet.
    Cancelling,
    /// Every step succeeded or was skipped.
    Succeeded,
    /// A step failed.
    Failed,
    /// The job was cancelled. Its finished steps are not undone.
    Cancelled,
}

impl State {
    /// All states.
    pub const ALL: [Self; 6] = [
        Self::Queued,
        Self::Running,
        Self::Cancelling,
        Self::Succeeded,
        Self::Failed,
        Self::Cancelled,
    ];

    /// Whether the state is final.
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }

    /// The name in JSON, metrics and messages.
    pub fn word(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Cancelling => "cancelling",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// A job and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The identifier that the submitter chose.
    pub id: String,
    /// The job's definition.
    pub definition: Definition,
    /// The job's state.
    pub state: State,
    /// The results of the steps that have ended.
    pub results: Vec<StepResult>,
    /// The node to which the current step is assigned.
    pub node: Option<NodeId>,
    /// How often the current step has been assigned.
    pub assignments: u32,
    /// The last checkpoint that a runner has saved.
    pub checkpoint: Option<String>,
    /// When the job was submitted.
    pub submitted_at: Timestamp,
    /// When the job finished.
    pub finished_at: Option<Timestamp>,
}

/// The unfinished jobs and the most recently finished ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTable {
    /// In the order of submission.
    unfinished: Vec<Job>,
    /// In the order of completion.
    finished: Vec<Job>,
}

/// A change of one job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The job.
    pub id: String,
    /// The time on the proposer's clock. No rule depends on it.
    pub at: Timestamp,
    /// The action to perform.
    pub action: Action,
}

/// The action that a [`Change`] performs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Creates the job. Repeating this changes nothing as long as the job is retained.
    Submit(Definition),
    /// Starts the next attempt of the current step.
    Assign {
        /// The position that the proposer knew.
        expected: Attempt,
        /// The node that runs the attempt.
        node: NodeId,
    },
    /// Replaces the job's checkpoint. Because only the current attempt can do so, a runner that saves a checkpoint
    /// before an irreversible action knows that every later attempt will learn of that action.
    Checkpoint {
        /// The position that the proposer knew.
        expected: Attempt,
        /// Data in a format that the kind defines.
        data: String,
    },
    /// Ends the current step.
    End {
        /// The position that the proposer knew.
        expected: Attempt,
        /// How the step ended.
        ending: Ending,
        /// A human-readable description of the result.
        message: String,
    },
    /// Requests cancellation.
    Cancel,
}

/// Why a change was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The job never existed, or is no longer retained.
    #[error("job \"{0}\" does not exist. Nothing was changed")]
    Unknown(String),
    /// The identifier cannot be part of a URL.
    #[error(
        "invalid job ID. No job was created. Use 1 to {ID_BYTES_MAX} letters, digits, hyphens and underscores"
    )]
    InvalidId,
    /// Another job has the identifier.
    #[error("a different job with ID \"{0}\" already exists. No job was created. Use another ID")]
    Duplicate(String),
    /// The definition exceeds a limit.
    #[error(
        "a job must have 1 to {STEPS_MAX} steps and at most {DEFINITION_BYTES_MAX} bytes. No job was created. \
         Split the operation"
    )]
    InvalidSize,
    /// The checkpoint exceeds its limit.
    #[error("a checkpoint must not exceed {CHECKPOINT_BYTES_MAX} bytes. Nothing was changed")]
    CheckpointTooLarge,
    /// The unfinished jobs have reached a limit.
    #[error("too many unfinished jobs. No job was created. Wait for other jobs, or cancel them")]
    Full,
    /// The job has finished.
    #[error("job \"{0}\" has already finished. Nothing was changed")]
    Finished(String),
    /// The job has moved past the attempt that the proposer knew.
    #[error("the step of job \"{0}\" has ended or was reassigned. Nothing was changed")]
    Stale(String),
}

impl Definition {
    /// The approximate size when stored.
    fn bytes(&self) -> usize {
        const OVERHEAD: usize = 64;
        let optional = [&self.database, &self.queue].into_iter().flatten().map(String::len);
        let steps = self.steps.iter().map(|step| step.name.len() + OVERHEAD);
        self.kind.len()
            + self.title.len()
            + self.parameters.len()
            + optional.chain(steps).sum::<usize>()
    }
}

impl Job {
    /// The current position.
    pub fn attempt(&self) -> Attempt {
        Attempt { step: self.results.len(), number: self.assignments }
    }

    /// The step that is running or runs next; `None` if the job has finished.
    pub fn current_step(&self) -> Option<&Step> {
        self.definition.steps.get(self.results.len()).filter(|_| !self.state.is_finished())
    }

    fn bytes(&self) -> usize {
        let messages = self.results.iter().map(|result| result.message.len());
        self.definition.bytes()
            + self.checkpoint.as_ref().map_or(0, String::len)
            + messages.sum::<usize>()
    }

    fn end_step(&mut self, ending: Ending, message: &str) {
        let fits = |end: &usize| message.is_char_boundary(*end);
        let end = (0..=message.len().min(MESSAGE_BYTES_MAX)).rev().find(fits).unwrap_or(0);
        let message = message[..end].to_owned();
        self.results.push(StepResult { ending, node: self.node.take(), message });
        self.assignments = 0;
        let is_last = self.results.len() == self.definition.steps.len();
        self.state = match ending {
            Ending::Failed => State::Failed,
            Ending::Cancelled => State::Cancelled,
            // A cancellation that comes too late must not hide that all the work was done.
            Ending::Succeeded | Ending::Skipped if is_last => State::Succeeded,
            Ending::Succeeded | Ending::Skipped if self.state == State::Cancelling => {
                State::Cancelled
            }
            Ending::Succeeded | Ending::Skipped => State::Running,
        };
    }
}

impl JobTable {
    /// Whether no job was ever submitted.
    pub fn is_unused(&self) -> bool {
        self.unfinished.is_empty() && self.finished.is_empty()
    }

    /// The unfinished jobs, in the order of submission.
    pub fn unfinished(&self) -> &[Job] {
        &self.unfinished
    }

    /// The unfinished jobs of one kind.
    pub fn unfinished_of(&self, kind: &'static str) -> impl Iterator<Item = &Job> {
        self.unfinished.iter().filter(move |job| job.definition.kind == kind)
    }

    /// All jobs: the finished ones in the order of completion, then the unfinished ones.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.finished.iter().chain(&self.unfinished)
    }

    /// The job with this identifier.
    pub fn get(&self, id: &str) -> Option<&Job> {
        self.all().rfind(|job| job.id == id)
    }

    /// The number of jobs in each state.
    pub fn counts(&self) -> BTreeMap<State, usize> {
        let count = |state| self.all().filter(|job| job.state == state).count();
        State::ALL.into_iter().map(|state| (state, count(state))).collect()
    }

    /// Applies a change, and returns whether the table has changed.
    ///
    /// # Errors
    /// The change is refused, and the table is unchanged.
    pub fn apply(&mut self, change: &Change) -> Result<bool, Refusal> {
        let Change { id, at, action } = change;
        match action {
            Action::Submit(definition) => return self.submit(id, *at, definition),
            Action::Assign { expected, node } => {
                let job = self.at_attempt(id, *expected)?;
                job.node = Some(*node);
                job.assignments = job.assignments.saturating_add(1);
                if job.state == State::Queued {
                    job.state = State::Running;
                }
            }
            Action::Checkpoint { data, .. } if data.len() > CHECKPOINT_BYTES_MAX => {
                return Err(Refusal::CheckpointTooLarge);
            }
            Action::Checkpoint { expected, data } => {
                let previous = self.at_attempt(id, *expected)?.checkpoint.replace(data.clone());
                return Ok(previous.as_ref() != Some(data));
            }
            Action::End { expected, ending, message } => {
                self.at_attempt(id, *expected)?.end_step(*ending, message);
            }
            Action::Cancel => {
                let state = self.get(id).map(|job| job.state);
                if matches!(state, Some(State::Cancelling | State::Cancelled)) {
                    return Ok(false);
                }
                let job = self.unfinished_mut(id)?;
                job.state = if job.node.is_some() { State::Cancelling } else { State::Cancelled };
            }
        }
        self.retire(*at);
        Ok(true)
    }

    fn submit(&mut self, id: &str, at: Timestamp, new: &Definition) -> Result<bool, Refusal> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=ID_BYTES_MAX).contains(&id.len()) || !id.bytes().all(is_allowed) {
            return Err(Refusal::InvalidId);
        }
        match self.get(id) {
            Some(job) if job.definition == *new => return Ok(false),
            Some(_) => return Err(Refusal::Duplicate(id.to_owned())),
            None => {}
        }
        if !(1..=STEPS_MAX).contains(&new.steps.len()) || new.bytes() > DEFINITION_BYTES_MAX {
            return Err(Refusal::InvalidSize);
        }
        if self.unfinished.len() >= UNFINISHED_MAX
            || total_bytes(&self.unfinished) + new.bytes() > TABLE_BYTES_MAX
        {
            return Err(Refusal::Full);
        }
        self.unfinished.push(Job {
            id: id.to_owned(),
            definition: new.clone(),
            state: State::Queued,
            results: Vec::new(),
            node: None,
            assignments: 0,
            checkpoint: None,
            submitted_at: at,
            finished_at: None,
        });
        Ok(true)
    }

    fn unfinished_mut(&mut self, id: &str) -> Result<&mut Job, Refusal> {
        if self.finished.iter().any(|job| job.id == id) {
            return Err(Refusal::Finished(id.to_owned()));
        }
        let job = self.unfinished.iter_mut().find(|job| job.id == id);
        job.ok_or_else(|| Refusal::Unknown(id.to_owned()))
    }

    fn at_attempt(&mut self, id: &str, expected: Attempt) -> Result<&mut Job, Refusal> {
        let job = self.unfinished_mut(id)?;
        if job.attempt() == expected { Ok(job) } else { Err(Refusal::Stale(id.to_owned())) }
    }

    /// Moves a job that has just finished to the finished jobs, and prunes the oldest of them.
    fn retire(&mut self, at: Timestamp) {
        let Some(index) = self.unfinished.iter().position(|job| job.state.is_finished()) else {
            return;
        };
        let job = self.unfinished.remove(index);
        self.finished.push(Job { finished_at: Some(at), ..job });
        while self.finished.len() > FINISHED_MAX
            || (self.finished.len() > 1 && total_bytes(&self.finished) > TABLE_BYTES_MAX)
        {
            self.finished.remove(0);
        }
    }
}

fn total_bytes(jobs: &[Job]) -> usize {
    jobs.iter().map(Job::bytes).sum()
}
