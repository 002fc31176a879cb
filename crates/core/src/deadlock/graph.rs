//! The wait-for graph of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::report::Backend;
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::two_phase::Gid;

/// The wait-for graph of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Graph {
    /// The edges. A vertex can finish when all of its waits have ended.
    pub waits: BTreeSet<Wait>,
    /// The backend of each [`Vertex::Session`].
    pub sessions: BTreeMap<Vertex, Backend>,
}

/// Something that waits, or is waited for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Vertex {
    /// A backend that is none of the following.
    Session {
        /// The backend's node.
        node: NodeId,
        /// The process ID.
        pid: u32,
    },
    /// An undecided global transaction, with its locks on all nodes and those of the backend that prepared it.
    Global(Gid),
    /// One node's vote on a global transaction.
    Vote {
        /// The voter.
        node: NodeId,
        /// The transaction.
        gid: Gid,
    },
    /// A user's own prepared transaction, or one node's part of a global transaction that has no coordinator.
    Prepared {
        /// The node on which the transaction is prepared.
        node: NodeId,
        /// The GID.
        gid: String,
    },
    /// An apply worker.
    Apply {
        /// The node on which the worker runs.
        node: NodeId,
        /// The node whose transactions it applies.
        origin: NodeId,
    },
}

/// A wait that ends when `needed` of the `blockers` have finished.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wait {
    /// The vertex that waits.
    pub waiter: Vertex,
    /// The kind of wait.
    pub kind: WaitKind,
    /// The vertices that can end the wait.
    pub blockers: BTreeSet<Vertex>,
    /// At least 1, and at most the number of blockers.
    pub needed: usize,
    /// Whether another mechanism ends the wait, so that it cannot be part of a deadlock.
    pub is_transient: bool,
}

/// The kind of a vertex's wait. The fields distinguish a wait from a later one between the same vertices.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitKind {
    /// A lock.
    Lock {
        /// The mode and the object.
        lock: String,
        /// When the wait started.
        since: Timestamp,
    },
    /// A coordinator waits for votes.
    Votes,
    /// A vote waits until its node has applied what the writer had seen.
    CatchUp,
    /// An apply worker waits for the transaction at this position in another origin's stream.
    Stream(Lsn),
    /// A committed transaction stays prepared until the apply worker reaches its copy.
    Copy,
    /// A commit of class `applied` waits for other nodes. The time is the start of its transaction.
    Peers(Option<Timestamp>),
}

impl Graph {
    /// The waits that are in both graphs. If the collection of `later` began after this graph was complete, all of
    /// them existed simultaneously.
    pub fn confirmed_by(&self, mut later: Self) -> Self {
        later.waits.retain(|wait| self.waits.contains(wait));
        later
    }

    /// Every vertex that waits or is waited for.
    pub fn vertices(&self) -> BTreeSet<&Vertex> {
        self.waits.iter().flat_map(|wait| wait.blockers.iter().chain([&wait.waiter])).collect()
    }
}

impl Vertex {
    /// The node of this vertex. For a global transaction, this is its origin.
    pub fn node(&self) -> NodeId {
        match self {
            Self::Global(gid) => gid.origin(),
            Self::Session { node, .. }
            | Self::Vote { node, .. }
            | Self::Prepared { node, .. }
            | Self::Apply { node, .. } => *node,
        }
    }
}
