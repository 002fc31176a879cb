//! The interface through which a router has other nodes lock the rows of a transaction.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use tokio_util::sync::CancellationToken;

/// The *lock sessions* of one transaction, at most one on each other node. Dropping this releases their locks.
pub trait RemoteLocks: Send + Sync {
    /// Locks rows on a node that has caught up. Returns the positions of the rows that do not exist there. After an
    /// error, the node keeps only the locks of earlier requests.
    fn lock(
        &self,
        node: NodeId,
        request: LockRequest,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Result<Vec<usize>, LockError>>;

    /// A node that may have released its locks.
    fn lost_node(&self) -> Option<NodeId>;

    /// The sessions, which must cast the votes of their nodes.
    fn sessions(&self) -> LockSessions;

    /// Releases the locks in the background. The result completes when they are free.
    fn release(&self) -> BoxFuture<'static, ()>;
}

/// Identifies the lock sessions of a transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockSessions {
    /// The transaction.
    pub id: String,
    /// The nodes that have a session.
    pub nodes: BTreeSet<NodeId>,
}

/// One step of a lock session.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LockRequest {
    /// The savepoint to which the session first rolls back, and which it then removes.
    pub roll_back_to: Option<u32>,
    /// The savepoint that precedes the new locks.
    pub savepoint: Option<u32>,
    /// The client's `lock_timeout`.
    pub lock_timeout_ms: u64,
    /// The rows that are locked by a condition, before the others.
    pub ranges: Vec<RowRange>,
    /// The rows, in the order in which they are locked.
    pub rows: Vec<RowLock>,
    /// The commits that the statement could see. If absent, only the rows' digests are compared.
    pub view: Option<StatementView>,
}

/// The rows that a statement can change, as far as the node owns them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowRange {
    /// An element of the argument of `synapsedb.locked_tables()`.
    pub claim: String,
    /// See [`RowLock::mode`].
    pub mode: u8,
    /// The role that must be allowed to change the table.
    pub role: String,
}

/// The commits that a statement has certainly seen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatementView {
    /// The positions of the other nodes.
    pub seen: VersionVector,
    /// How long ago they were queried.
    pub age_ms: u64,
    /// The start of the transaction, by the clock of its node.
    pub transaction_start: Timestamp,
    /// The tables that the transaction has used, each as its schema and its name with a dot between them.
    pub tables: Vec<String>,
}

/// A row, its lock, and the conditions under which the statement's result stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowLock {
    /// The quoted and qualified name.
    pub table: String,
    /// The key, as `synapsedb.lock_sql()` computes it.
    pub key: String,
    /// From 1 for `FOR KEY SHARE` to 4 for `FOR UPDATE`, or 5 for `ROW EXCLUSIVE` on the table.
    pub mode: u8,
    /// Whether the request waits for other transactions.
    pub waits: bool,
    /// Whether the row must exist.
    pub must_exist: bool,
    /// The `synapsedb.row_digest()` that the row must have.
    pub digest: Option<i64>,
    /// Which earlier transactions the statement must have seen.
    pub predecessors: Predecessors,
}

/// The transactions that have used a row before its lock was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Predecessors {
    /// None of them matters.
    None,
    /// The last lockers, which may have inserted rows that reference this one.
    LastLockers,
    /// The last writer, for a transaction that keeps its snapshot.
    Writer,
    /// All writers and lockers, for a statement that has continued to read after its local lock.
    All,
}

/// Why rows were not locked. The texts contain no row values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockError {
    /// The statement has missed a transaction.
    Conflict(String),
    /// A row of this table is locked, and the request does not wait.
    Locked(String),
    /// The wait was part of a deadlock with this description.
    Deadlock(String),
    /// The caller has canceled the request.
    Canceled,
    /// The node or its session has failed.
    Unavailable(String),
}
