//! The positions at which one committed transaction appears in the streams of its publishers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::version::VersionVector;

/// The copies of one transaction that a node has published, applied or skipped.
///
/// A wrongly suspected origin and its substitute both publish the transaction. The conflict history must retain the
/// copies for as long as it retains the transaction's writes, which can be longer than Raft retains the decision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Copies(BTreeMap<NodeId, Lsn>);

impl Copies {
    /// Records the copy with commit LSN `lsn` in the stream of `publisher`.
    pub fn insert(&mut self, publisher: NodeId, lsn: Lsn) {
        self.0.insert(publisher, lsn);
    }

    /// Whether there is no copy, which means that the node has not committed the transaction.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The publishers and the commit LSNs of their copies.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, Lsn)> + '_ {
        self.0.iter().map(|(publisher, lsn)| (*publisher, *lsn))
    }

    /// Whether a writer had seen the transaction, through any copy. `vector` must include the writer's position in
    /// its own stream. Causal delivery ensures that this node knows every copy that the writer had seen.
    pub fn is_seen_by(&self, vector: &VersionVector) -> bool {
        self.iter().any(|(publisher, lsn)| vector.get(publisher) >= lsn)
    }
}
