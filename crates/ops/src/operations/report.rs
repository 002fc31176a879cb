//! `GET /operations/node`: a node's task, and the tasks that other nodes must run.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_cluster::identity::Identity;
use uuid::Uuid;

use super::task::{Dispatch, Record, Task, read_json};
use crate::client::api;
use crate::layout::{Cluster, Node};
use crate::restore::order::{self, RestoreOrder};

pub(super) const ROUTE: &str = "/operations/node";
const TIMEOUT: Duration = Duration::from_secs(3);

/// The response. Only agents and commands of SynapseDB use it.
#[derive(Serialize, Deserialize)]
pub(super) struct NodeReport {
    pub(super) identity: Identity,
    pub(super) task: Option<Record>,
    /// The dispatch of the running job, if this node has the current cluster state.
    pub(super) dispatch: Option<Dispatch>,
    /// The restore that this node has installed last.
    pub(super) restore: Option<RestoreOrder>,
}

impl NodeReport {
    pub(super) fn fetch(cluster: &Cluster, node: &Node) -> Result<Self> {
        let report: Self = serde_json::from_value(api::get_within(node, ROUTE, TIMEOUT)?)?;
        ensure!(
            report.identity.cluster_id == cluster.cluster_id,
            "node {} belongs to another cluster",
            node.id
        );
        Ok(report)
    }

    /// The task that the node with this identity must run.
    pub(super) fn dispatch_for(self, me: &Identity) -> Option<Dispatch> {
        if let Some(order) = self.restore.filter(|order| order.supersedes(me)) {
            return Some(installation(order));
        }
        let is_same_history = self.identity.restored == me.restored;
        self.dispatch.filter(|dispatch| is_same_history && dispatch.nodes.contains(&me.node))
    }
}

/// The restore from which a running cluster has its data.
pub fn current_restore(cluster: &Cluster) -> Option<Uuid> {
    let mut reports = cluster.nodes.iter().filter_map(|node| NodeReport::fetch(cluster, node).ok());
    reports.next().map_or(cluster.restored, |report| report.identity.restored)
}

/// The dispatch that installs a restore on all nodes. Its ID is the same wherever a node learns of it.
pub(super) fn installation(order: RestoreOrder) -> Dispatch {
    Dispatch {
        id: order.restore.id.to_string(),
        job: order.job.clone(),
        nodes: order.nodes.iter().map(|node| node.id).collect(),
        task: Task::InstallRestore(Box::new(order)),
    }
}

pub(super) fn respond(
    node_dir: &Path,
    identity: &Identity,
    dispatch: Option<Dispatch>,
    Privileged(is_privileged): Privileged,
) -> Response {
    if !is_privileged {
        return ErrorBody::new("unauthorized", "this route requires the API token")
            .with(StatusCode::UNAUTHORIZED);
    }
    let read = || {
        let (task, restore) = (Record::read(node_dir)?, read_json(&node_dir.join(order::FILE))?);
        anyhow::Ok(NodeReport { identity: identity.clone(), task, dispatch, restore })
    };
    match read() {
        Ok(report) => Json(report).into_response(),
        Err(error) => {
            ErrorBody::new("failed", format!("{error:#}")).with(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}
