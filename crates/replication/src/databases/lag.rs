//! Derives each node's lag in the additional databases from its reports, for the routing of reads and for failover.

use std::collections::BTreeMap;
use std::sync::Arc;

use synapsedb_cluster::gossip::{Facts, MemberState, View};
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::database::lag::{Baseline, LagTracker, NodeLags, UNKNOWN_LAG_MS};
use synapsedb_core::database::{DatabaseId, DatabasePositions};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use synapsedb_core::version::VersionVector;

/// The last measurement.
#[derive(Default)]
pub(super) struct Lags {
    /// The active databases, and the suspended databases in which a node is stale.
    pub(super) by_name: Arc<BTreeMap<String, NodeLags>>,
    /// The greatest measured lag in any active database.
    pub(super) greatest: NodeLags,
}

/// The trackers of the active databases.
#[derive(Default)]
pub(super) struct LagMonitor {
    trackers: BTreeMap<DatabaseId, LagTracker>,
    baselines: BTreeMap<DatabaseId, Baseline>,
    /// This node, until its cluster state includes the suspensions that it missed while it was down.
    outdated: Option<NodeId>,
    has_been_current: bool,
}

impl LagMonitor {
    /// Records whether the local cluster state is outdated: `node` is this node if so, and otherwise `None`. Calls have
    /// no effect once the state has been current since the agent started.
    pub(super) fn set_outdated(&mut self, node: Option<NodeId>) {
        if !self.has_been_current {
            self.baselines.clear();
            (self.outdated, self.has_been_current) = (node, node.is_none());
        }
    }

    /// Discards the trackers of suspended and dropped databases.
    pub(super) fn prune(&mut self, state: &ClusterState) {
        let databases = &state.databases;
        self.trackers.retain(|id, _| databases.active().any(|active| active == *id));
        self.baselines.retain(|id, _| databases.existing.contains_key(id));
        for (id, database) in &databases.existing {
            let baseline = self.baselines.entry(*id).or_default();
            if database.suspended.is_some() {
                baseline.positions.clone_from(&database.suspended);
            }
        }
    }

    /// The stale members, each with the databases in which it is stale.
    pub(super) fn stale(&self, state: &ClusterState) -> BTreeMap<NodeId, Vec<DatabaseId>> {
        let members: Vec<_> = state.active_nodes().collect();
        let mut nodes = BTreeMap::<_, Vec<_>>::new();
        for (id, baseline) in &self.baselines {
            for &node in &members {
                if self.outdated == Some(node) || baseline.is_stale(node, &members) {
                    nodes.entry(node).or_default().push(*id);
                }
            }
        }
        nodes
    }

    pub(super) fn record_applied(&mut self, node: NodeId, applied: &DatabasePositions) {
        for (id, positions) in applied {
            self.baselines.entry(*id).or_default().record(node, positions);
        }
    }

    /// Measures each node's lag. `facts` returns what a node has just reported about an additional database.
    pub(super) fn measure<'a>(
        &mut self,
        state: &ClusterState,
        view: &View,
        facts: impl Fn(DatabaseId, NodeId) -> Option<&'a Facts>,
    ) -> Lags {
        let (members, now_ms) = (state.active_nodes().collect::<Vec<_>>(), lease_clock_ms());
        let main_facts = |node: NodeId| {
            view.members
                .get(&node)
                .filter(|member| member.state == MemberState::Alive)?
                .facts
                .as_ref()
        };
        let mut greatest = NodeLags::new();
        let mut by_name = BTreeMap::new();
        for (&id, database) in &state.databases.existing {
            let (baseline, mut lags) = (self.baselines.entry(id).or_default(), NodeLags::new());
            if database.suspended.is_none() {
                let reports = positions(&members, |node| facts(id, node));
                let is_first = baseline.positions.is_none()
                    && state.primary.is_none_or(|node| reports.contains_key(&node));
                for (node, positions) in &reports {
                    baseline.record(*node, positions);
                    if is_first {
                        baseline.positions.get_or_insert_default().merge(positions);
                    }
                }
                lags = self.trackers.entry(id).or_default().update(now_ms, &members, reports);
            }
            for (node, lag_ms) in &mut lags {
                let maximum = greatest.entry(*node).or_default();
                *maximum = (*lag_ms).max(*maximum);
                if facts(id, *node).is_none() {
                    *lag_ms = main_facts(*node).map_or(0, |facts| facts.lag_ms).max(*lag_ms);
                }
            }
            for &node in &members {
                // Without this exception, a new agent would find all nodes stale, and the router would exclude none.
                let is_trusted = state.primary == Some(node) && !baseline.has_report(node);
                if self.outdated == Some(node) || baseline.is_stale(node, &members) && !is_trusted {
                    lags.insert(node, UNKNOWN_LAG_MS);
                }
            }
            if !lags.is_empty() {
                by_name.insert(database.name.clone(), lags);
            }
        }
        Lags { by_name: Arc::new(by_name), greatest }
    }
}

/// The positions that each reporting member has applied or committed.
fn positions<'a>(
    members: &[NodeId],
    facts: impl Fn(NodeId) -> Option<&'a Facts>,
) -> BTreeMap<NodeId, VersionVector> {
    let report = |node: &NodeId| {
        let facts = facts(*node)?;
        let mut positions = facts.applied.clone();
        positions.advance(*node, facts.published_lsn);
        Some((*node, positions))
    };
    members.iter().filter_map(report).collect()
}
