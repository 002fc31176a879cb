//! The waits of one node, as its agent reports them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::two_phase::{Gid, Participant};

/// The waits of one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The backends that wait, or that block another backend.
    pub backends: Vec<Backend>,
    /// The unfinished global transactions.
    pub branches: Vec<(Gid, BranchState)>,
    /// The apply workers that wait for another apply worker.
    pub stream_waits: Vec<StreamWait>,
    /// The quorum that the waiting commits need, if they are known to be of class `applied`.
    pub commit_quorum: Option<CommitQuorum>,
    /// The backends that lock rows for the open transactions of other nodes.
    #[serde(default)]
    pub lock_sessions: Vec<LockSession>,
}

/// A backend of the agent that locks rows for a client's transaction on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSession {
    /// The process ID.
    pub pid: u32,
    /// The node of the transaction.
    pub client_node: NodeId,
    /// The process ID of the transaction's own backend.
    pub client_pid: u32,
    /// Whether the transaction is waiting for this backend.
    pub is_running: bool,
}

/// A server process, together with its parallel workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The process ID.
    pub pid: u32,
    /// On whose behalf the backend runs.
    pub kind: BackendKind,
    /// The role that logged in. Empty for a background process.
    pub role: String,
    /// The current or last statement.
    pub statement: String,
    /// When the open transaction started.
    pub transaction_start: Option<Timestamp>,
    /// The backend's current wait.
    pub wait: Option<BackendWait>,
}

/// On whose behalf a backend runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendKind {
    /// A client, or its lock session. No other kind of backend can be a victim.
    Client,
    /// The apply worker of this origin.
    Apply(NodeId),
    /// Another session of the agent, or a process of the server itself.
    Internal,
}

/// The kind of a backend's wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendWait {
    /// A heavyweight lock.
    Lock(LockWait),
    /// The acknowledgment of its commit by other nodes.
    Peers,
    /// The global DDL lock or a drain, in the statement that started at this time.
    Ddl(Timestamp, DdlWait),
}

/// A wait of DDL, which PostgreSQL does not see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DdlWait {
    /// Whether the DDL waits for other nodes' writes to drain, rather than for the global DDL lock.
    pub is_drain: bool,
    /// The blockers, all of which must finish before the DDL can continue.
    pub blockers: BTreeSet<DdlBlocker>,
}

/// A blocker that DDL waits for, on any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DdlBlocker {
    /// A transaction that holds the global DDL lock, or writes to a table that is drained.
    Session {
        /// The session's node.
        node: NodeId,
        /// The session's process ID.
        pid: u32,
    },
    /// An apply worker that has not caught up.
    Apply {
        /// The node on which the worker runs.
        node: NodeId,
        /// The node whose transactions it applies.
        origin: NodeId,
    },
}

/// A lock request that has not been granted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockWait {
    /// When the wait started.
    pub since: Timestamp,
    /// The mode and the object, such as `ShareLock on transaction 812`.
    pub lock: String,
    /// Whether this is a tuple lock, which is only a place in the queue for a row.
    pub is_row_queue: bool,
    /// The backends that hold a conflicting lock, or are ahead in the queue.
    pub pids: Vec<u32>,
    /// The prepared transactions that hold a conflicting lock.
    pub gids: Vec<String>,
}

/// The state of a global transaction on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BranchState {
    /// The origin is collecting votes.
    Coordinating {
        /// The backend that prepared the transaction.
        pid: u32,
        /// The votes that the transaction needs.
        participants: Vec<Participant>,
        /// The nodes that have voted yes.
        accepted: Vec<NodeId>,
        /// The nodes that have voted no or are unreachable.
        refused: Vec<NodeId>,
    },
    /// The vote waits for more transactions of this origin.
    CatchingUp(NodeId),
    /// The vote is running in this backend.
    Voting(u32),
    /// The transaction has committed, but is still prepared on this node.
    Committed,
}

/// An apply worker whose next transaction depends on a transaction of another origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamWait {
    /// The origin of the waiting worker.
    pub origin: NodeId,
    /// The origin of the missing transaction.
    pub cause: NodeId,
    /// The position of the missing transaction.
    pub lsn: Lsn,
}

/// No waiting commit can complete until `needed` of `peers` have applied more transactions of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitQuorum {
    /// The peers that have applied none of the waiting commits.
    pub peers: Vec<NodeId>,
    /// How many of them must advance.
    pub needed: usize,
}
