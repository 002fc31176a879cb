//! The positions at which one committed transaction appears in the streams of its publishers.

use std::collections::BTreeMap;

use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;

/// The copies of one transaction. A wrongly suspected origin and its substitute both publish it.
#[derive(Default)]
pub struct Copies(BTreeMap<NodeId, Lsn>);

impl Copies {
    pub fn insert(&mut self, publisher: NodeId, lsn: Lsn) {
        self.0.insert(publisher, lsn);
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, Lsn)> + '_ {
        self.0.iter().map(|(publisher, lsn)| (*publisher, *lsn))
    }

    /// Whether a writer had seen the transaction, through any copy.
    pub fn is_seen_by(&self, vector: &VersionVector) -> bool {
        self.iter().any(|(publisher, lsn)| vector.get(publisher) >= lsn)
    }
}
