//! The nodes that exceed `router.read_lag_max_ms`, by database.

use std::collections::BTreeMap;

use synapsedb_cluster::gossip::View;
use synapsedb_core::ids::NodeId;

use super::choose::{Target, behind, lagging};
use super::cluster::Cluster;

/// The nodes that are excluded from reads, each with its lag in milliseconds.
#[derive(Default)]
pub(super) struct LaggingNodes {
    /// The lagging nodes for the main database, local databases, and suspended databases in which no node is stale.
    main: Vec<(NodeId, u64)>,
    /// The lagging nodes for other databases, where they differ from `main`. Normally empty, so that a lookup is free.
    additional: BTreeMap<String, Vec<(NodeId, u64)>>,
}

impl LaggingNodes {
    pub(super) fn new(cluster: &Cluster, readers: &[Target], view: &View, lag_max_ms: u64) -> Self {
        let main = behind(readers, view, lag_max_ms);
        let lags = cluster.databases.as_ref().map(|databases| databases.lags()).unwrap_or_default();
        let additional = lags.iter().filter_map(|(name, lags)| {
            let nodes = lagging(readers, lag_max_ms, |node| lags.get(&node).copied().unwrap_or(0));
            (nodes != main).then(|| (name.clone(), nodes))
        });
        let additional = additional.collect();
        Self { main, additional }
    }

    pub(super) fn of(&self, database: &str) -> &[(NodeId, u64)] {
        self.additional.get(database).unwrap_or(&self.main)
    }

    pub(super) fn contains(&self, database: &str, node: NodeId) -> bool {
        self.of(database).iter().any(|(lagging, _)| *lagging == node)
    }
}
