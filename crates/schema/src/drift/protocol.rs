//! The requests that the coordinator of a comparison sends to every node, and their responses.

use serde::{Deserialize, Serialize};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;

/// The response is `Result<T, String>`, so a failed call means that the peer is unreachable or lacks the service.
pub(super) const SERVICE: &str = "schema.drift";

/// The number of objects in one response to [`Request::List`].
pub(super) const PAGE_OBJECTS_MAX: usize = 2_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Returns the [`NodeState`].
    State,
    /// Waits until `position` is visible, reads the named objects or all, and returns their digest.
    Scan { position: VersionVector, objects: Option<Vec<String>> },
    /// Returns the `Inventory` of the last scan, starting after the given object.
    List { after: Option<String> },
    /// Returns the `Definition` of an object of the last scan.
    Define { object: String },
    /// Ends the comparison, with this node's result if there is one.
    Finish(Option<Report>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NodeState {
    /// The major version of the server.
    pub(super) version: i32,
    /// The node's last DDL before its position was read. The position includes that DDL.
    pub(super) ddl_before: VersionVector,
    /// The node's last DDL afterwards, which includes all DDL that had committed when the request arrived.
    pub(super) ddl_after: VersionVector,
    /// The node's last transaction.
    pub(super) published: Lsn,
    /// The last applied transaction of every other node.
    pub(super) applied: VersionVector,
    /// Whether the node has recently scanned a large schema, so that automatic comparisons must wait.
    pub(super) is_pausing: bool,
}

/// The result of a comparison for one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Report {
    /// The node's last DDL when the comparison began.
    pub(super) last_ddl: VersionVector,
    /// The number of objects in which the node deviates from the majority.
    pub(super) count: u64,
    /// The first of those objects.
    pub(super) examples: Vec<String>,
    /// Whether a node was left out for a temporary reason.
    pub(super) is_partial: bool,
    /// For each compared node, the last of its transactions that was visible on all compared nodes.
    pub(super) position: VersionVector,
    /// Whether all members were compared, and had equal digests.
    pub(super) is_identical: bool,
}
