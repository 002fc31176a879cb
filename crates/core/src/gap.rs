//! Incomplete nodes. A node has a *gap* in a database if it lacks part of an endpoint or global transaction.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::database::DatabaseId;
use crate::ids::NodeId;

/// How long a read may continue on a node that has announced a gap. The node commits the gap only afterwards.
pub const READER_GRACE_MS: u64 = 100;

/// Why a node is incomplete in one database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// A phrase for clients and operators. It contains no row values.
    pub cause: String,
    /// Whether the node is the primary and serves the database nevertheless. This ends with the next primary.
    pub is_serving: bool,
}

/// The behavior of an incomplete node if it must take over because no complete node can.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IncompletePolicy {
    /// The node serves the database, with a warning.
    Serve,
    /// The endpoints reject the database until the gap is closed.
    #[default]
    Reject,
}

/// The gaps that the members have reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps(BTreeMap<NodeId, BTreeMap<DatabaseId, Gap>>);

impl Gaps {
    /// Whether all members are complete.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a node is complete in every database.
    pub fn is_complete(&self, node: NodeId) -> bool {
        !self.0.contains_key(&node)
    }

    /// The gap of a node in one database.
    pub fn get(&self, node: NodeId, database: DatabaseId) -> Option<&Gap> {
        self.0.get(&node)?.get(&database)
    }

    /// The gaps of a node in all databases.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = (DatabaseId, &Gap)> {
        self.0.get(&node).into_iter().flatten().map(|(database, gap)| (*database, gap))
    }

    /// The gap that prevents the endpoints from routing a database's clients to a node.
    pub fn blocking(&self, node: NodeId, database: DatabaseId) -> Option<&Gap> {
        self.get(node, database).filter(|gap| !gap.is_serving)
    }

    /// Whether a gap keeps a node from serving any of the databases.
    pub fn blocks(&self, node: NodeId) -> bool {
        self.of(node).any(|(_, gap)| !gap.is_serving)
    }

    /// Records or removes a gap, and returns whether that changed anything. A serving primary keeps serving.
    pub(crate) fn set(&mut self, node: NodeId, database: DatabaseId, gap: Option<&Gap>) -> bool {
        let Some(gap) = gap else {
            return self.0.get_mut(&node).and_then(|gaps| gaps.remove(&database)).is_some();
        };
        let was_serving = self.get(node, database).is_some_and(|known| known.is_serving);
        let gap = Gap { is_serving: gap.is_serving || was_serving, ..gap.clone() };
        self.0.entry(node).or_default().insert(database, gap.clone()) != Some(gap)
    }

    /// Adjusts the gaps to the current primary, members and databases.
    pub(crate) fn prune(
        &mut self,
        primary: Option<NodeId>,
        exists: impl Fn(NodeId, DatabaseId) -> bool,
    ) {
        self.0.retain(|node, gaps| {
            gaps.retain(|database, _| exists(*node, *database));
            gaps.values_mut().for_each(|gap| gap.is_serving &= primary == Some(*node));
            !gaps.is_empty()
        });
    }
}

/// The facts that a node knows about its copy of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableFacts {
    /// Whether the node replicates, and contains no orphans.
    pub is_stable: bool,
    /// Whether the node has a gap or a quarantined change that may concern the table.
    pub lacks_changes: bool,
    /// Whether an update can preserve a wrong value: the table has TOAST values or a conflict policy.
    pub has_partial_updates: bool,
}

impl TableFacts {
    /// Whether another node can be compared with this copy, and repaired from it.
    pub fn is_reference(&self) -> bool {
        self.is_stable && !self.lacks_changes
    }
}
