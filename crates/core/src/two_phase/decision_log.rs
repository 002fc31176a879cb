//! The decisions on global transactions, as a state machine for Raft to replicate.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::gid::Gid;
use crate::ids::NodeId;
use crate::time::Timestamp;

/// The decisions that some member may still need. The first decision on a transaction is final.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DecisionLog {
    decisions: BTreeMap<Gid, Decision>,
    /// Per origin, the latest [`Gid::time`] of a pruned decision. No transaction up to that time can be decided.
    low_water_marks: BTreeMap<NodeId, Timestamp>,
}

/// The decision to commit a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Commit {
    /// The commit timestamp on every node, including the origin.
    pub time: Timestamp,
    /// The nodes that may publish the transaction in addition to its origin, in the order in which they were named.
    /// A node is never removed, because it may already have acted on its nomination.
    pub substitutes: Vec<NodeId>,
}

/// The status of one transaction in a log. A node's log may lag behind the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status<'a> {
    /// The transaction can still commit or abort.
    Undecided,
    /// The transaction has committed.
    Committed(&'a Commit),
    /// The transaction has aborted.
    Aborted,
    /// The transaction is at or below its origin's low-water mark and has no decision. Either it can never commit,
    /// or it has committed and its only copy is in the origin's stream. A node on which it is still prepared can
    /// therefore roll it back.
    Expired,
}

/// A change of the log. Every command can safely be repeated or delayed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// Commits an undecided transaction. Only the transaction's coordinator proposes this command.
    Commit {
        /// The transaction.
        gid: Gid,
        /// The commit timestamp.
        time: Timestamp,
    },
    /// Aborts an undecided transaction. Any node may propose this command at any time.
    Abort {
        /// The transaction.
        gid: Gid,
    },
    /// Names a substitute publisher for a committed transaction.
    Substitute {
        /// The transaction.
        gid: Gid,
        /// The substitute, on which the transaction is prepared.
        node: NodeId,
        /// How many substitutes the proposer knew of. Of several concurrent proposals, only the first takes effect.
        known: usize,
    },
    /// Removes a decision as a [`Sweep`](super::Sweep) has determined, and raises the low-water mark.
    Prune {
        /// The transaction.
        gid: Gid,
        /// How many substitutes the proposer knew of. If another has been named since, the decision is kept.
        known: usize,
    },
}

/// A decision as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Decision {
    /// The transaction has committed.
    Commit(Commit),
    /// The transaction has aborted.
    Abort,
}

impl DecisionLog {
    /// Reassembles a log from its stored decisions and low-water marks.
    pub fn from_parts(
        decisions: BTreeMap<Gid, Decision>,
        low_water_marks: BTreeMap<NodeId, Timestamp>,
    ) -> Self {
        Self { decisions, low_water_marks }
    }

    /// Applies the commands of one Raft entry in order, and returns whether the log has changed. A command whose
    /// precondition fails has no effect, and does not affect the others. Proposers read the result with
    /// [`status`](Self::status).
    pub fn apply(&mut self, batch: &[Command]) -> bool {
        let mut changed = false;
        for command in batch {
            changed |= match command {
                Command::Commit { gid, time } => {
                    self.decide(gid, Decision::Commit(Commit { time: *time, substitutes: vec![] }))
                }
                Command::Abort { gid } => self.decide(gid, Decision::Abort),
                Command::Substitute { gid, node, known } => self.substitute(gid, *node, *known),
                Command::Prune { gid, known } => self.prune(gid, *known),
            };
        }
        changed
    }

    /// The status of a transaction.
    pub fn status(&self, gid: &Gid) -> Status<'_> {
        match (self.decisions.get(gid), self.low_water_marks.get(&gid.origin())) {
            (Some(Decision::Commit(commit)), _) => Status::Committed(commit),
            (Some(Decision::Abort), _) => Status::Aborted,
            (None, Some(mark)) if gid.time() <= *mark => Status::Expired,
            (None, _) => Status::Undecided,
        }
    }

    /// The transactions whose decisions have not been pruned, oldest first.
    pub fn decided(&self) -> impl Iterator<Item = &Gid> {
        self.decisions.keys()
    }

    /// Like [`decided`](Self::decided), but only the transactions that are younger than `gid`, if it is given.
    pub fn decided_after<'a>(
        &'a self,
        gid: Option<&Gid>,
    ) -> impl Iterator<Item = &'a Gid> + use<'a> {
        let start = gid.map_or(Bound::Unbounded, Bound::Excluded);
        self.decisions.range::<Gid, _>((start, Bound::Unbounded)).map(|(gid, _)| gid)
    }

    /// The decision on a transaction, unless it has been pruned.
    pub fn decision(&self, gid: &Gid) -> Option<&Decision> {
        self.decisions.get(gid)
    }

    /// How many decisions have not been pruned.
    pub fn retained(&self) -> usize {
        self.decisions.len()
    }

    /// Per origin, the time up to which a transaction without a decision is expired.
    pub fn low_water_marks(&self) -> &BTreeMap<NodeId, Timestamp> {
        &self.low_water_marks
    }

    /// Whether no transaction has ever been decided.
    pub fn is_unused(&self) -> bool {
        self.decisions.is_empty() && self.low_water_marks.is_empty()
    }

    fn decide(&mut self, gid: &Gid, decision: Decision) -> bool {
        let is_undecided = self.status(gid) == Status::Undecided;
        if is_undecided {
            self.decisions.insert(gid.clone(), decision);
        }
        is_undecided
    }

    fn substitute(&mut self, gid: &Gid, node: NodeId, known: usize) -> bool {
        let Some(Decision::Commit(commit)) = self.decisions.get_mut(gid) else { return false };
        let is_accepted = commit.substitutes.len() == known && !commit.is_publisher(gid, node);
        if is_accepted {
            commit.substitutes.push(node);
        }
        is_accepted
    }

    fn prune(&mut self, gid: &Gid, known: usize) -> bool {
        match self.decisions.get(gid) {
            None => return false,
            Some(Decision::Commit(commit)) if commit.substitutes.len() != known => return false,
            Some(Decision::Commit(_) | Decision::Abort) => self.decisions.remove(gid),
        };
        let mark = self.low_water_marks.entry(gid.origin()).or_insert(gid.time());
        *mark = gid.time().max(*mark);
        true
    }
}

impl Command {
    /// The transaction that the command concerns.
    pub fn gid(&self) -> &Gid {
        match self {
            Self::Commit { gid, .. }
            | Self::Abort { gid }
            | Self::Substitute { gid, .. }
            | Self::Prune { gid, .. } => gid,
        }
    }
}

impl Commit {
    /// Whether `node` may publish the transaction `gid`, to which this decision belongs.
    pub fn is_publisher(&self, gid: &Gid, node: NodeId) -> bool {
        node == gid.origin() || self.substitutes.contains(&node)
    }
}
