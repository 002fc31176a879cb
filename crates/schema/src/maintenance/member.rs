//! This node's dependencies, and the definitions of the two kinds of job.

use std::sync::Arc;

use anyhow::Result;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::{Definition, Placement, Step};

use super::batch::Batch;

/// The kind of the jobs that run commands, and their queue.
pub(super) const KIND: &str = "maintenance";
/// The kind of the jobs that keep commands for a node that is down.
pub(super) const DEFERRED: &str = "deferred_maintenance";

/// The state that the parts of the component share.
pub(super) struct Member {
    pub(super) cluster: ClusterHandles,
    pub(super) server: synapsedb_pg::Config,
    pub(super) replication: Arc<dyn ReplicationService>,
    pub(super) databases: synapsedb_replication::databases::Handle,
    pub(super) jobs: synapsedb_jobs::Handle,
}

impl Member {
    /// Submits a job in which these nodes run a batch, one after the other.
    pub(super) async fn submit(&self, id: &str, batch: &Batch, nodes: &[NodeId]) -> Result<()> {
        let steps = nodes.iter().map(|node| step(*node, Placement::NodeIfRunning(*node)));
        let definition = self.definition(KIND, batch, steps.collect())?;
        Ok(self.jobs.submit(id, Definition { queue: Some(KIND.to_owned()), ..definition }).await?)
    }

    /// Submits a job that keeps a batch until a node returns.
    pub(super) async fn defer(&self, id: &str, batch: &Batch, node: NodeId) -> Result<()> {
        let definition =
            self.definition(DEFERRED, batch, vec![step(node, Placement::Node(node))])?;
        Ok(self.jobs.submit(id, definition).await?)
    }

    fn definition(&self, kind: &str, batch: &Batch, steps: Vec<Step>) -> Result<Definition> {
        Ok(Definition {
            kind: kind.to_owned(),
            title: batch.title(),
            database: batch
                .commands
                .iter()
                .all(|command| command.database.is_main())
                .then(|| self.server.database.clone()),
            queue: None,
            parameters: serde_json::to_string(batch)?,
            steps,
        })
    }
}

fn step(node: NodeId, placement: Placement) -> Step {
    Step { name: format!("node {node}"), placement }
}
