//! The next steps that `synapsedb status` suggests, one per problem.

use synapsedb_ops::layout::{Cluster, Node};
use synapsedb_ops::supervisor;

use super::status::NodeReport;

/// Returns the hints for a cluster. Warnings get none, because each warning contains its own hint.
pub(super) fn collect(cluster: &Cluster, reports: &[NodeReport]) -> Vec<String> {
    let mut hints = Vec::new();
    for (node, report) in cluster.nodes.iter().zip(reports) {
        if let Some(hint) = for_node(cluster, node, report)
            && !hints.contains(&hint)
        {
            hints.push(hint);
        }
    }
    let responding = reports.iter().filter(|report| report.answers).count();
    if responding > 0 && responding * 2 <= reports.len() {
        hints.push("if those nodes are permanently lost, run `synapsedb recover`".to_owned());
    }
    hints
}

fn for_node(cluster: &Cluster, node: &Node, report: &NodeReport) -> Option<String> {
    let id = node.id;
    if !report.answers {
        return Some(for_agent(cluster, node, report));
    }
    if report.postgres.as_deref().is_some_and(|state| state != "ready") {
        return Some(match node.host.as_ref().and_then(|host| host.server.as_ref()) {
            Some(_) => {
                let (host, port) = node.server();
                format!("start or resume the PostgreSQL server of node {id} at {host}:{port}")
            }
            None => format!("check the server log of node {id}: `synapsedb logs {id} --postgres`"),
        });
    }
    if !report.stuck.is_empty() || report.lags {
        return Some("check replication lag and blocked streams: `synapsedb repl`".to_owned());
    }
    (!report.ready).then(|| format!("check the agent log of node {id}: `synapsedb logs {id}`"))
}

/// The hint for an agent that does not respond.
fn for_agent(cluster: &Cluster, node: &Node, report: &NodeReport) -> String {
    let id = node.id;
    if !cluster.here().iter().any(|local| local.id == id) {
        let host = node.host_name();
        format!("start or resume the agent of node {id} on {host}, or check the network to {host}")
    } else if report.agent_pid.is_some() || supervisor::running(cluster).is_some() {
        format!("check the agent log of node {id}: `synapsedb logs {id}`")
    } else {
        "start the agents of this host: `synapsedb up`".to_owned()
    }
}
