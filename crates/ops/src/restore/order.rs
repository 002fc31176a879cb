//! The parameters that all nodes must agree on to restore themselves into one cluster.

use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use synapsedb_backup::store::Store;
use synapsedb_cluster::identity::Identity;
use synapsedb_core::ids::NodeId;
use uuid::Uuid;

use super::multi_host::Restore;
use crate::config::AgentConfig;
use crate::layout::{Cluster, Node};

/// In a node's directory: the last restore that the node has started to install.
pub(crate) const FILE: &str = "restore.json";
/// How many restores a node can miss and still follow.
const SUPERSEDED_MAX: usize = 32;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RestoreOrder {
    pub(crate) restore: Restore,
    /// The store, if it is not the configured one.
    pub(crate) from: Option<synapsedb_backup::Config>,
    /// The job, which the restored cluster continues.
    pub(crate) job: Option<String>,
    /// The members of the restored cluster.
    pub(crate) nodes: Vec<Node>,
    /// The members that were down, and restore themselves when they return.
    pub(crate) absent: Vec<NodeId>,
    /// The node that starts the new Raft log.
    pub(crate) founder: Option<NodeId>,
    /// The result for the operator.
    pub(crate) summary: String,
    /// The restores whose data this one replaces, latest first. `None` is data that was never restored.
    superseded: Vec<Option<Uuid>>,
}

impl RestoreOrder {
    /// An order for all nodes of a cluster. `node_dir` is the directory of any of them.
    pub(crate) fn new(restore: Restore, cluster: &Cluster, node_dir: &Path) -> Self {
        let previous = std::fs::read(node_dir.join(FILE)).ok();
        let previous = previous.and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        let mut superseded = vec![cluster.restored];
        superseded.extend(previous.into_iter().flat_map(|previous| previous.superseded));
        superseded.truncate(SUPERSEDED_MAX);
        let (nodes, (from, job, absent, founder, summary)) =
            (cluster.nodes.clone(), Default::default());
        Self { restore, from, job, nodes, absent, founder, summary, superseded }
    }

    /// Whether this is a member that has missed the restore.
    pub(crate) fn supersedes(&self, identity: &Identity) -> bool {
        identity.restored != Some(self.restore.id)
            && self.superseded.contains(&identity.restored)
            && self.nodes.iter().any(|node| node.id == identity.node)
    }

    pub(crate) async fn store(&self, config: &AgentConfig) -> Result<Store> {
        match &self.from {
            Some(from) => {
                super::target::cluster_store(&Store::open(from)?, &self.restore.backup).await
            }
            None => config.backup_store(),
        }
    }
}
