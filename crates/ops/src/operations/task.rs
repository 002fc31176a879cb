//! A task is one node's part of an operation. Its record in the node's directory survives every process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::os::files::write_json;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;

use crate::restore::order::RestoreOrder;
use crate::supervisor::WORKER_PID_FILE;

/// The default of [`Reseed::timeout_s`].
const RESEED_TIMEOUT_S: u64 = 600;
const RECORD_FILE: &str = "task.json";

/// The work that a node performs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Task {
    Restart {
        scope: Scope,
        timeout_s: u64,
        #[serde(default)]
        is_stall_timeout: bool,
    },
    Reseed(Reseed),
    /// Prepares restored data in the workspace, while the node keeps running.
    StageRestore(Box<RestoreOrder>),
    /// Stops the node and replaces its data, which is staged first if necessary.
    InstallRestore(Box<RestoreOrder>),
    RestoreTest {
        backup: String,
        database: Option<String>,
    },
    /// Removes the workspace of an abandoned task.
    CleanUp,
}

/// The components that a rolling update restarts or replaces on each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Scope {
    /// The agent, and the server if the agent can restart it.
    Node,
    /// Only the server.
    Server,
    /// The operator replaces the agent and the server while the node is drained.
    External,
    /// The server gets the binaries in this directory.
    Binaries(PathBuf),
}

/// The options of a reseed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reseed {
    /// The node to copy; by default the first ready node.
    pub source: Option<u16>,
    /// The store whose latest backup is copied instead of a running server.
    pub store: Option<Box<synapsedb_backup::Config>>,
    /// The timeout of each wait for other nodes, in seconds.
    pub timeout_s: u64,
    /// Whether progress restarts the timeout. Earlier releases ignore this.
    #[serde(default)]
    pub is_stall_timeout: bool,
    /// Present if the node has requested the reseed itself. It then keeps its old data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub automatic: Option<Clearance>,
}

/// The data that a node's agent has found to be replaceable.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Clearance {
    pub(super) incarnation: Incarnation,
    /// The other members have all commits of the node before this position.
    pub(super) held: Lsn,
}

/// A task for some nodes. A job publishes it as its checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Dispatch {
    /// The ID of the dispatch. A node runs each dispatch only once.
    pub(super) id: String,
    /// The ID of the job; absent if a command on the node's host has dispatched the task.
    pub(super) job: Option<String>,
    pub(super) nodes: Vec<NodeId>,
    pub(super) task: Task,
}

/// The node's current or last task.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) dispatch: Dispatch,
    /// Whether the agent must not start, because the node's data is being replaced.
    pub(super) blocks_agent: bool,
    pub(super) saved: Saved,
    pub(super) activity: String,
    /// The message of a finished task.
    pub(super) outcome: Option<Result<String, String>>,
}

/// The state that a resumed task needs from its earlier attempts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Saved {
    /// The task has drained the node, and must return it to service.
    pub(super) is_drained: bool,
    /// The start times of the agent and the server before the operator replaced them.
    pub(super) replaced: Option<(std::time::SystemTime, String)>,
    /// The stopped node has passed the final check of an automatic reseed.
    pub(super) is_replaceable: bool,
    /// The other members' position in the replaced incarnation. They stop reporting it when the next one is admitted.
    pub(super) through: Lsn,
    /// The new data is in place, with these warnings.
    pub(super) installed: Option<String>,
}

impl Task {
    /// Whether the task changes nothing but the workspace.
    pub(super) fn is_abandonable(&self) -> bool {
        matches!(self, Self::StageRestore(_) | Self::RestoreTest { .. })
    }
}

impl Reseed {
    /// Options that copy the first ready node. Without `timeout_s`, each wait continues while there is progress.
    pub fn new(timeout_s: Option<u64>) -> Self {
        Self {
            source: None,
            store: None,
            timeout_s: timeout_s.unwrap_or(RESEED_TIMEOUT_S),
            is_stall_timeout: timeout_s.is_none(),
            automatic: None,
        }
    }

    pub(super) fn timeout(&self) -> Timeout {
        timeout(self.timeout_s, self.is_stall_timeout)
    }
}

impl Record {
    pub(super) fn read(node_dir: &Path) -> Result<Option<Self>> {
        read_json(&node_dir.join(RECORD_FILE))
    }

    /// Records a new task. Fails while a worker runs, or if the previous task must be completed first.
    pub(super) fn create(node_dir: &Path, dispatch: Dispatch) -> Result<()> {
        let _lock = PidFile::acquire(&node_dir.join(WORKER_PID_FILE))
            .context("the node is busy with another operation")?;
        let previous = Self::read(node_dir)?.filter(|previous| previous.outcome.is_none());
        let is_restore = matches!(dispatch.task, Task::StageRestore(_) | Task::InstallRestore(_));
        let is_blocked = previous.as_ref().is_some_and(|previous| previous.blocks_agent);
        let is_repeated = previous.as_ref().is_some_and(|previous| {
            std::mem::discriminant(&previous.dispatch.task)
                == std::mem::discriminant(&dispatch.task)
        });
        ensure!(
            !is_blocked || is_restore || is_repeated,
            "the replacement of the node's data was interrupted. Start the node to complete it"
        );
        let blocks_agent =
            is_blocked || matches!(dispatch.task, Task::Reseed(_) | Task::InstallRestore(_));
        let is_drained = previous.is_some_and(|previous| previous.saved.is_drained);
        let (saved, activity) = (Saved { is_drained, ..Saved::default() }, "Starting".to_owned());
        Self { dispatch, blocks_agent, saved, activity, outcome: None }.write(node_dir)
    }

    pub(super) fn write(&self, node_dir: &Path) -> Result<()> {
        write_json(&node_dir.join(RECORD_FILE), self, 0o600)
    }
}

/// Converts the stored form of a timeout.
pub(super) fn timeout(seconds: u64, is_stall_timeout: bool) -> Timeout {
    let duration = Duration::from_secs(seconds);
    if is_stall_timeout { Timeout::Stall(duration) } else { Timeout::Total(duration) }
}

/// Reads a file that need not exist.
pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match std::fs::read(path) {
        Ok(bytes) => {
            serde_json::from_slice(&bytes).with_context(|| format!("{} is corrupt", path.display()))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("could not read {}", path.display())),
    }
}
