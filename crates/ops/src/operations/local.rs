//! Dispatches tasks to the nodes of this host without a job. That is necessary if the cluster is down or too old for
//! jobs, and for options that name local files.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_core::ids::NodeId;

use super::process::{self, accept};
use super::task::{Dispatch, Task};
use crate::client::agents::Agents;
use crate::client::health;
use crate::client::progress::Progress;
use crate::layout::{Cluster, Node};

/// In the cluster's directory: locked by the command that dispatches tasks.
pub const LOCK_FILE: &str = "update.pid";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The exclusive right to dispatch tasks on this host.
pub(super) struct Dispatcher<'a> {
    cluster: &'a Cluster,
    _lock: PidFile,
}

impl<'a> Dispatcher<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Result<Self> {
        let lock = PidFile::acquire(&cluster.data.join(LOCK_FILE));
        Ok(Self { cluster, _lock: lock.context("another operation is in progress")? })
    }

    /// Runs a task on one node, and returns its message.
    pub(super) fn run_on(
        &self,
        node: NodeId,
        task: Task,
        progress: &mut dyn Progress,
    ) -> Result<String> {
        Ok(self.run(&[node], task, progress)?.concat())
    }

    /// Runs a task on several nodes concurrently, and returns their messages.
    pub(super) fn run(
        &self,
        nodes: &[NodeId],
        task: Task,
        progress: &mut dyn Progress,
    ) -> Result<Vec<String>> {
        let dispatch =
            Dispatch { id: synapsedb_jobs::new_id(), job: None, nodes: nodes.to_vec(), task };
        self.assign(&dispatch)?;
        self.collect(&dispatch, progress)
    }

    pub(super) fn assign(&self, dispatch: &Dispatch) -> Result<()> {
        let here = self.cluster.here();
        for id in &dispatch.nodes {
            ensure!(
                here.iter().any(|node| node.id == *id),
                "node {id} has no directory on this host. Nothing was changed. Run the command on the node's host, or \
                 replace a lost node with `synapsedb node part {id}` and `synapsedb node join`"
            );
            accept(&self.cluster.node_dir(*id), dispatch.clone())
                .with_context(|| format!("node {id}"))?;
        }
        Ok(())
    }

    pub(super) fn collect(
        &self,
        dispatch: &Dispatch,
        progress: &mut dyn Progress,
    ) -> Result<Vec<String>> {
        let mut messages = BTreeMap::new();
        loop {
            let mut activity = None;
            for id in &dispatch.nodes {
                let record = process::resume(&self.cluster.node_dir(*id))?;
                let Some(record) = record.filter(|record| record.dispatch.id == dispatch.id) else {
                    bail!("another operation has taken over node {id}")
                };
                match record.outcome {
                    Some(outcome) => drop(
                        messages
                            .insert(id, outcome.map_err(|error| anyhow!("node {id}: {error}"))?),
                    ),
                    None => activity = activity.or(Some(record.activity)),
                }
            }
            let Some(activity) = activity else { return Ok(messages.into_values().collect()) };
            progress.report(&activity);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The order in which to restart the nodes. An unhealthy node comes first, because no other node may stop before that
/// node is back. The primary comes last.
pub(super) fn restart_order(cluster: &Cluster, mut nodes: Vec<&Node>) -> Vec<NodeId> {
    let primary = Agents::new(cluster).state_now().and_then(|state| state.primary);
    nodes.sort_by_cached_key(|node| (health::serves(node), Some(node.id) == primary, node.id));
    nodes.iter().map(|node| node.id).collect()
}
