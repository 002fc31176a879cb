//! The interface of the two-phase commit coordinator, for the router, the deadlock detector and monitoring.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use synapsedb_core::deadlock::LockSession;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::shard::Votes;
use synapsedb_core::two_phase::{Gid, Participant, Scope};

use crate::lock_service::{LockSessions, RemoteLocks};

/// Commits global transactions. The methods may be called from any thread and any executor.
///
/// A router calls [`announce`](Self::announce), runs `synapsedb.prepare_global()` and `PREPARE TRANSACTION` in the
/// client's transaction, and then calls [`commit`](Self::commit). A transaction for which `commit` is never called is
/// rolled back.
pub trait TransactionService: Send + Sync {
    /// Ensures that `origin` can coordinate a transaction that is prepared within the next few seconds. Returns
    /// immediately if that was recently confirmed.
    fn announce(&self, origin: NodeId) -> BoxFuture<'_, Result<(), CommitFailure>>;

    /// Commits or rolls back a prepared transaction. Returns a node on which the committed transaction is visible:
    /// its origin, unless the origin was lost.
    fn commit(&self, request: CommitRequest) -> BoxFuture<'_, Result<NodeId, CommitFailure>>;

    /// Rolls back a transaction unless it has already committed, without waiting for the result.
    fn abort(&self, gid: &Gid);

    /// Like [`abort`](Self::abort), but a pending [`commit`](Self::commit) fails with `failure`. Must be called on the
    /// transaction's origin.
    fn abort_with(&self, gid: &Gid, failure: CommitFailure);

    /// The global transactions that are unfinished on this node.
    fn branches(&self) -> Vec<BranchReport>;

    /// Creates the lock sessions of the transaction with this unique ID, which runs in backend `pid` on `node`.
    fn remote_locks(&self, id: String, node: NodeId, pid: u32) -> Box<dyn RemoteLocks>;

    /// The sessions that hold locks on this node for the transactions of other nodes.
    fn lock_sessions(&self) -> Vec<LockSession>;

    /// Aborts the wait of a lock session with a deadlock report. Returns false if no lock session waits in `pid`.
    fn abort_lock_wait(&self, pid: u32, detail: String) -> bool;
}

/// A request to commit a transaction that is prepared on the origin that its GID names.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommitRequest {
    /// The transaction.
    pub gid: Gid,
    /// How many members must accept the transaction.
    pub scope: Scope,
    /// The primary's epoch, if the transaction ran on the primary through the write or split endpoint. The transaction
    /// then commits only within that epoch.
    pub epoch: Option<Epoch>,
    /// The shard owners that must accept the transaction.
    pub votes: Votes,
    /// The process ID of the backend that prepared the transaction.
    pub pid: u32,
    /// The transaction's lock sessions, and the version of the shard map by which their nodes were chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locks: Option<(LockSessions, u64)>,
}

/// The error that a client receives for its COMMIT. The transaction was rolled back, unless the SQLSTATE is 08007.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct CommitFailure {
    /// The error code.
    pub sqlstate: String,
    /// The primary message.
    pub message: String,
    /// The cause.
    pub detail: Option<String>,
    /// The suggested action for the user.
    pub hint: Option<String>,
    /// The constraint that a replica has found violated.
    pub violation: Option<Box<Violation>>,
}

/// The fields of a server's error for a violated constraint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The schema of the table.
    pub schema: String,
    /// The table.
    pub table: String,
    /// The constraint or index.
    pub constraint: String,
    /// The keys, which the client may not be allowed to read.
    pub detail: Option<String>,
}

/// The state of a global transaction on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BranchReport {
    /// The transaction.
    pub gid: Gid,
    /// The node's current activity for the transaction.
    pub activity: BranchActivity,
}

/// A node's current activity for a global transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum BranchActivity {
    /// The origin is collecting votes.
    Coordinating {
        /// The process ID of the backend that prepared the transaction, and whose client waits for the result.
        pid: u32,
        /// The votes that the transaction needs.
        participants: Vec<Participant>,
        /// The nodes that have voted yes, including the origin.
        accepted: Vec<NodeId>,
        /// The nodes that have voted no or are unreachable.
        refused: Vec<NodeId>,
    },
    /// The vote waits until this node has applied more transactions of `origin`.
    CatchingUp {
        /// The node whose transactions are missing.
        origin: NodeId,
    },
    /// The vote is applying the changes.
    Voting {
        /// The process ID of its backend, once it has one.
        pid: Option<u32>,
    },
    /// The transaction is prepared, and waits for the decision or for its place in a stream.
    Prepared,
    /// The transaction is being committed or rolled back.
    Finishing,
}
