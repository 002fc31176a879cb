//! The identifiers used in a cluster: node IDs, incarnations and epochs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A node of the cluster: one agent and its local PostgreSQL server. An ID (1 to [`NodeId::MAX`]) is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct NodeId(u16);

impl NodeId {
    /// The largest node ID.
    pub const MAX: u16 = 9999;
    /// The number of [slots](Self::slot), and therefore the maximum number of members.
    pub const SLOTS: u16 = 16;

    /// A node id, or `None` outside `1..=`[`NodeId::MAX`].
    pub fn new(number: u16) -> Option<Self> {
        (1..=Self::MAX).contains(&number).then_some(Self(number))
    }

    /// The number itself.
    pub fn get(self) -> u16 {
        self.0
    }

    /// The slot, from 1 to [`NodeId::SLOTS`], which selects the node's share of each sequence and its ports in a
    /// single-host cluster. No two members have the same slot. The slot of a removed node is reused.
    pub fn slot(self) -> u16 {
        (self.0 - 1) % Self::SLOTS + 1
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A string or number that is not a valid node ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid node ID \"{0}\": expected an integer from 1 to {max}", max = NodeId::MAX)]
pub struct InvalidNodeId(pub String);

impl FromStr for NodeId {
    type Err = InvalidNodeId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().ok().and_then(Self::new).ok_or_else(|| InvalidNodeId(text.to_owned()))
    }
}

impl TryFrom<u16> for NodeId {
    type Error = InvalidNodeId;

    fn try_from(number: u16) -> Result<Self, Self::Error> {
        Self::new(number).ok_or_else(|| InvalidNodeId(number.to_string()))
    }
}

impl From<NodeId> for u16 {
    fn from(node: NodeId) -> Self {
        node.0
    }
}

/// A generation of a node's data. It changes when the node is restored or reseeded, and is part of slot and origin
/// names, so that positions of different incarnations are never confused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u32);

impl Incarnation {
    /// The first incarnation of a node.
    pub const FIRST: Self = Self(1);
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The ownership epoch of the primary: it grows by one with every change of ownership.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
