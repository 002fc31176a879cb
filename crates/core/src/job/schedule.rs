//! Decides which node runs the current step of each job, and what happens to the steps of lost nodes.

use std::collections::BTreeSet;

use super::{Action, Ending, Job, JobTable, Placement, State};
use crate::ids::NodeId;
use crate::state::ClusterState;

/// The leader's evidence about the nodes. A node in neither set has just failed: it keeps its steps but gets no more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// The nodes whose agent and server respond.
    pub running: BTreeSet<NodeId>,
    /// The nodes that have not been running for some time.
    pub lost: BTreeSet<NodeId>,
}

/// The actions that are due, at most one per job, each with the job's identifier.
pub fn plan(
    jobs: &JobTable,
    cluster: &ClusterState,
    nodes: &Availability,
) -> Vec<(String, Action)> {
    let mut busy_queues = BTreeSet::new();
    let is_first = |job: &&Job| job.definition.queue.clone().is_none_or(|q| busy_queues.insert(q));
    let startable = jobs.unfinished().iter().filter(is_first);
    startable.filter_map(|job| Some((job.id.clone(), next_action(job, cluster, nodes)?))).collect()
}

fn next_action(job: &Job, cluster: &ClusterState, nodes: &Availability) -> Option<Action> {
    let expected = job.attempt();
    let is_removed = |node| cluster.present().all(|(member, _)| member != node);
    let (node, is_required) = match job.current_step()?.placement {
        Placement::Any => {
            let is_kept = |node| cluster.active(node).is_some() && !nodes.lost.contains(&node);
            if job.node.is_some_and(is_kept) {
                return None;
            }
            // A job that is being cancelled moves too: only its runner can determine what the lost node left behind.
            let candidates = cluster.active_nodes().filter(|node| nodes.running.contains(node));
            let rank = |node: &NodeId| {
                (cluster.maintenance.contains_key(node), cluster.primary != Some(*node))
            };
            return candidates.min_by_key(rank).map(|node| Action::Assign { expected, node });
        }
        Placement::Node(node) => (node, true),
        Placement::NodeIfRunning(node) => (node, false),
    };
    let is_cancelling = job.state == State::Cancelling;
    let message = if is_removed(node) {
        format!("node {node} is not a member of the cluster")
    } else if nodes.lost.contains(&node) && (is_cancelling || !is_required) {
        format!("node {node} is down")
    } else {
        let is_due = job.node.is_none() && nodes.running.contains(&node);
        return is_due.then_some(Action::Assign { expected, node });
    };
    let ending = if is_cancelling { Ending::Cancelled } else { Ending::Skipped };
    Some(Action::End { expected, ending, message })
}
