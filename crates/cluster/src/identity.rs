//! The identity of an agent: its cluster, its node and the incarnation of its data.

use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};

/// The identity of this agent, stored in `identity.json` next to its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster to which the data belongs.
    pub cluster_id: uuid::Uuid,
    /// The node's number.
    pub node: NodeId,
    /// The unique ID of the data. A different UUID with the same node ID denotes a different node.
    pub uuid: uuid::Uuid,
    /// The incarnation of the data.
    pub incarnation: Incarnation,
    /// The restore that created the data, if any. Nodes that the restore has not reached yet contain different rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<uuid::Uuid>,
}
