//! The participants of a global transaction, and the votes that each participant needs.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// How many of a participant's voters must prepare the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// More than half of the voters.
    Majority,
    /// Every voter.
    All,
}

/// A node's response to a vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Vote {
    /// The node has prepared the transaction, and will roll it back only if Raft aborts it.
    Yes,
    /// The node has not prepared the transaction.
    No,
}

/// A part of the data that must accept a transaction: the whole database, or one shard.
///
/// A node prepares a transaction once, and its vote counts for every participant that lists the node. Conflicting
/// transactions exclude each other only if their quorums intersect, so concurrent transactions must use the same voters
/// for the same data.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Participant {
    /// The nodes that can validate this part. A participant without voters never accepts a transaction.
    pub voters: BTreeSet<NodeId>,
    /// How many voters must vote yes.
    pub scope: Scope,
}

impl Participant {
    /// Whether the voters for which `is_included` returns true form a quorum.
    pub fn has_quorum(&self, is_included: impl Fn(NodeId) -> bool) -> bool {
        let included = self.voters.iter().filter(|voter| is_included(**voter)).count();
        match self.scope {
            Scope::Majority => included > self.voters.len() / 2,
            Scope::All => included > 0 && included == self.voters.len(),
        }
    }
}
