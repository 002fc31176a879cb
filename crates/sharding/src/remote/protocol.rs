//! The messages between the agent of a backend and a session on another node.

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use synapsedb_core::shard::ShardSet;
use synapsedb_core::version::VersionVector;

pub(super) const SERVICE: &str = "shards.session";

/// Each command ends with [`Response::Done`] or [`Response::Failed`].
#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    /// Prepares the session for the branches of a role.
    Start(String),
    /// Waits for the commits in progress on partially stored tables, and holds further ones.
    HoldCommits,
    /// Catches up with all owners, and takes the snapshot for the following branches.
    Snapshot,
    /// While commits are held, pauses the apply workers. Returns the node's positions as JSON, or no row if it is busy.
    PauseApply,
    /// Applies the transactions through these positions, and takes the snapshot.
    SnapshotAt(VersionVector),
    /// Also resumes the apply workers.
    ReleaseCommits,
    /// Calls `synapsedb.run_branch()`, with a new snapshot if there is none.
    Run(String, ShardSet),
    /// Calls `synapsedb.run_trial()` in a transaction of its own, and rolls it back.
    Try(String),
    /// Ends the transaction.
    End,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    Rows(Vec<String>),
    Done,
    Failed(Failure),
}

/// An error for the backend's client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) sqlstate: String,
    pub(super) message: String,
}

impl Failure {
    /// A failure after which a retry of the transaction can succeed.
    pub(super) fn transient(reason: impl Display) -> Self {
        Self {
            sqlstate: "40001".to_owned(),
            message: format!("could not read the shards of other nodes: {reason:#}"),
        }
    }
}

impl From<Failure> for anyhow::Error {
    fn from(failure: Failure) -> Self {
        Self::msg(failure.message)
    }
}
