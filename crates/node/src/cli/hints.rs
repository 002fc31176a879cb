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
    if reports.iter().any(|report| report.answers) && !has_majority(reports) {
        hints.push("if those nodes are permanently lost, run `synapsedb recover`".to_owned());
    }
    hints
}

/// Whether a majority of the Raft voters responds. Joining and leaving nodes do not vote.
fn has_majority(reports: &[NodeReport]) -> bool {
    let statuses = reports.iter().filter_map(|report| report.raft.as_ref());
    let newest = statuses.max_by_key(|raft| raft["applied_index"].as_u64());
    let voters =
        newest.and_then(|raft| serde_json::from_value::<Vec<u16>>(raft["voters"].clone()).ok());
    let voters = voters
        .filter(|voters| !voters.is_empty())
        .unwrap_or_else(|| reports.iter().map(|report| report.id).collect());
    let responding = reports.iter().filter(|report| report.answers && voters.contains(&report.id));
    responding.count() > voters.len() / 2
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
