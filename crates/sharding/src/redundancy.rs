//! Reports the shards that have at most one running replica.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::Schema;

use crate::agent;

/// The status of the component `shards`.
#[derive(Default, Serialize)]
pub(crate) struct Redundancy {
    /// The nodes that store a shard which no other running node stores. They cannot be removed or reseeded.
    last_copies: BTreeSet<NodeId>,
    /// The number of shards without a running replica.
    unavailable: usize,
}

impl Redundancy {
    pub(crate) fn of(
        cluster: &ClusterHandles,
        databases: impl Iterator<Item = Arc<Schema>>,
    ) -> Self {
        let mut this = Self::default();
        for schema in databases.filter(|schema| !schema.tables.is_empty()) {
            let running = agent::replicas(cluster, &schema.placements);
            let missing_without = |excluded: Option<NodeId>| {
                let others = running.iter().filter(|(node, _)| Some(*node) != excluded);
                others.fold(ShardSet::ALL, |missing, (_, shards)| missing.without(*shards))
            };
            this.unavailable += missing_without(None).len();
            for (node, member) in cluster.raft.state().present() {
                if !schema
                    .placements
                    .usable(node, member.incarnation)
                    .within(missing_without(Some(node)))
                    .is_empty()
                {
                    this.last_copies.insert(node);
                }
            }
        }
        this
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let nodes = self.last_copies.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        Vec::from_iter(match self.unavailable {
            0 if nodes.is_empty() => None,
            0 => Some(format!("some shards have only one running replica, on node {nodes}")),
            count => Some(format!(
                "{count} shards have no running replica; start their nodes, or restore a backup"
            )),
        })
    }
}
