//! Identifies the stream of transactions that an apply worker applies.

use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_spool::Spool;

/// The origin that an apply worker applies, and its spool.
#[derive(Clone)]
pub struct Source {
    /// The node that committed the transactions.
    pub origin: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// The local spool of that incarnation.
    pub spool: Spool,
    /// Whether the spool comes from a backup, so that the cluster's terms do not apply to it.
    pub is_restored: bool,
}
