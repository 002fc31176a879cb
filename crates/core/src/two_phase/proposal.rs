//! A command for the decision log, and the cluster state under which a commit is valid.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::decision_log::Command;
use crate::database::DatabaseId;
use crate::ids::{Epoch, Incarnation, NodeId};
use crate::state::ClusterState;

/// A command as it is proposed to Raft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The change of the log.
    pub command: Command,
    /// The condition that the cluster state must meet for a [`Command::Commit`]. Other commands ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// The cluster state under which the votes were collected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The [`voters`]. The quorums of two conflicting transactions intersect only if both used the same voters.
    pub voters: BTreeMap<NodeId, Incarnation>,
    /// If set, the transaction's origin must be the primary or a shard owner in this epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<Epoch>,
    /// The version of the shard map, which determined the owners that voted.
    #[serde(default)]
    pub shard_version: u64,
}

/// The members that vote on global transactions: the active members, all of which hold the data.
pub fn voters(state: &ClusterState) -> BTreeMap<NodeId, Incarnation> {
    let voter = |node| Some((node, state.active(node)?.incarnation));
    state.active_nodes().filter_map(voter).collect()
}

impl Proposal {
    /// The command that takes effect in `state`: an abort instead of a commit whose condition no longer holds.
    pub fn into_command(self, state: &ClusterState) -> Command {
        match (self.command, self.condition) {
            (Command::Commit { gid, .. }, Some(condition))
                if !condition.holds(DatabaseId::of_gid(&gid), gid.origin(), state) =>
            {
                Command::Abort { gid }
            }
            (command, _) => command,
        }
    }
}

impl From<Command> for Proposal {
    fn from(command: Command) -> Self {
        Self { command, condition: None }
    }
}

impl Condition {
    /// Whether a transaction of `origin` may commit in `state`.
    pub fn holds(&self, database: DatabaseId, origin: NodeId, state: &ClusterState) -> bool {
        self.voters == voters(state)
            && self
                .epoch
                .is_none_or(|epoch| state.epoch == epoch && state.is_writer(database, origin))
            && state.shards_in(database).is_some_and(|map| map.version == self.shard_version)
    }
}
