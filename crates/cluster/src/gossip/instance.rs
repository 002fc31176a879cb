//! The identity of a running agent in SWIM: its node, the incarnation of its data, and the start of its process.

use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};

/// One run of an agent. A later instance of the same node replaces an earlier one on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AgentInstance {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    /// Increases with each start: Unix time in milliseconds, or one more than the last start known to peers.
    pub(super) start: u64,
}

impl foca::Identity for AgentInstance {
    type Addr = NodeId;

    /// A node that learns that it was declared down immediately rejoins as a new instance.
    fn renew(&self) -> Option<Self> {
        Some(Self { start: self.start.saturating_add(1), ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.incarnation, self.start) > (adversary.incarnation, adversary.start)
    }
}
