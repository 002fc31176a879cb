//! The components that the lease, switchover and the cleanup of abandoned sessions use.

use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_replication as replication;
use synapsedb_router as router;

use crate::failover;

/// See the [module](self).
#[derive(Clone, Copy)]
pub struct Dependencies<'a> {
    /// Peer connections, gossip and Raft.
    pub cluster: &'a ClusterHandles,
    /// Replication on this node.
    pub replication: &'a replication::Handle,
    /// The additional databases.
    pub databases: &'a replication::databases::Handle,
    /// Failover on this node.
    pub failover: &'a failover::Handle,
    /// The router of this node.
    pub router: &'a router::Handle,
}
