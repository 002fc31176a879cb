//! Derives each node's lag in the active databases from the nodes' reports, for the routing of reads and for failover.

use std::collections::BTreeMap;
use std::sync::Arc;

use synapsedb_cluster::gossip::{Facts, MemberState, View};
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::database::lag::{LagTracker, NodeLags};
use synapsedb_core::database::{DatabaseId, reconcile};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use synapsedb_core::version::VersionVector;

/// The last measurement; empty while no additional database is active.
#[derive(Default)]
pub(super) struct Lags {
    pub(super) by_name: Arc<BTreeMap<String, NodeLags>>,
    /// The maximum over all databases, including the main database.
    pub(super) greatest: NodeLags,
}

/// The trackers of the main database and the active databases.
#[derive(Default)]
pub(super) struct LagMonitor {
    trackers: BTreeMap<DatabaseId, LagTracker>,
    /// The transactions that predate each tracker: the positions of the last suspension, or of the first reports.
    untracked: BTreeMap<DatabaseId, VersionVector>,
}

impl LagMonitor {
    /// Discards the trackers of suspended and dropped databases.
    pub(super) fn prune(&mut self, state: &ClusterState) {
        let databases = &state.databases;
        self.trackers
            .retain(|id, _| databases.active().any(|active| id.is_main() || active == *id));
        self.untracked.retain(|id, _| databases.existing.contains_key(id));
        let suspended = databases
            .existing
            .iter()
            .filter_map(|(id, database)| Some((*id, database.suspended.clone()?)));
        self.untracked.extend(suspended);
    }

    /// `facts` returns what a node has just reported about an additional database.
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
        let main = self.trackers.entry(DatabaseId::MAIN).or_default();
        let mut greatest = main.update(now_ms, &members, positions(&members, main_facts));
        let mut by_name = BTreeMap::new();
        for id in state.databases.active() {
            let reports = positions(&members, |node| facts(id, node));
            if !self.untracked.contains_key(&id) {
                for positions in reports.values() {
                    self.untracked.entry(id).or_default().merge(positions);
                }
            }
            let mut lags = self.trackers.entry(id).or_default().update(now_ms, &members, reports);
            for (node, lag_ms) in &mut lags {
                let maximum = greatest.entry(*node).or_default();
                *maximum = (*lag_ms).max(*maximum);
                // Only probe rows show how old the data of a node is that has been away.
                let origins = members.iter().copied().filter(|origin| origin != node);
                let probed = match facts(id, *node).zip(self.untracked.get(&id)) {
                    Some((facts, untracked)) => {
                        reconcile::lacks(&facts.applied, untracked, origins).then_some(facts)
                    }
                    None => main_facts(*node),
                };
                *lag_ms = probed.map_or(0, |facts| facts.lag_ms).max(*lag_ms);
            }
            by_name.insert(state.databases.existing[&id].name.clone(), lags);
        }
        Lags { by_name: Arc::new(by_name), greatest }
    }
}

/// What each reporting member has applied or committed.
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
