//! Identifies the replication origin of the transaction that is being decoded.

use synapsedb_core::ids::NodeId;
use synapsedb_replica::terms::marker::REVERT_ORIGIN;
use synapsedb_replica::this_node::origin::{is_global, is_internal, is_variant, parse_origin_name};

/// The replication origin that the stream named most recently.
#[derive(Default)]
pub(super) struct StreamOrigin {
    /// Kept across transactions, so that a repeated name is parsed only once.
    name: String,
    node: Option<NodeId>,
    is_external: bool,
}

impl StreamOrigin {
    /// Starts a transaction, which is not external until the stream names such an origin.
    pub(super) fn begin(&mut self) {
        self.is_external = false;
    }

    /// Records the origin of the open transaction.
    pub(super) fn set(&mut self, name: &str) {
        if self.name != name {
            (self.name, self.node) =
                (name.to_owned(), parse_origin_name(name).map(|(node, _)| node));
        }
        self.is_external = self.node.is_none() && !is_internal(name);
    }

    /// The member to which the origin belongs, if any.
    pub(super) fn node(&self) -> Option<NodeId> {
        self.node
    }

    /// Whether the open transaction came from outside the cluster, with a commit time from another clock.
    pub(super) fn is_external(&self) -> bool {
        self.is_external
    }

    /// Whether the open transaction is a global transaction that this node publishes.
    pub(super) fn is_global(&self) -> bool {
        self.is_external && is_global(&self.name)
    }

    /// Whether this is the origin under which orphans are reverted.
    pub(super) fn is_revert(&self) -> bool {
        is_variant(&self.name, REVERT_ORIGIN)
    }
}
