//! The handles of this crate's components, as the components of other crates receive them.

use synapsedb_core::database::DatabaseId;

use crate::identity::Identity;
use crate::{gossip, peers, raft, tls};

/// A node's membership in the cluster. It does not require a running PostgreSQL server.
#[derive(Clone)]
pub struct ClusterHandles {
    /// The identity of this node.
    pub identity: Identity,
    /// The certificates.
    pub tls: tls::Handle,
    /// The connections to the other agents.
    pub peers: peers::Handle,
    /// Failure detection.
    pub gossip: gossip::Handle,
    /// The cluster state.
    pub raft: raft::Handle,
}

impl ClusterHandles {
    /// The handles for the components of an additional database.
    #[must_use]
    pub fn of_database(&self, id: DatabaseId) -> Self {
        Self {
            peers: self.peers.of_database(id),
            gossip: self.gossip.of_database(),
            raft: self.raft.of_database(id),
            ..self.clone()
        }
    }
}
