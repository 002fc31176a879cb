//! The state that the apply workers share with the task that runs concurrent DDL in the background.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use tokio::sync::{Notify, watch};

/// A statement that was last seen waiting longer ago than this starts a new wait.
const WAIT_ENDS_AFTER: Duration = Duration::from_secs(30);

/// A row of `synapsedb.pending_ddl`.
#[derive(Clone, Debug)]
pub struct PendingStatement {
    /// The ID of the row.
    pub id: i64,
    /// The node on which the statement was issued.
    pub origin: i32,
    /// The command and the name of its index.
    pub summary: String,
}

/// Identifies a statement in the stream of an origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatementKey {
    /// The commit LSN of its transaction.
    pub commit_lsn: Lsn,
    /// Distinguishes the statements of one transaction.
    pub number: usize,
}

struct LockWait {
    statement: StatementKey,
    first_seen: Instant,
    last_seen: Instant,
}

/// The replicated DDL that has not completed on this node.
#[derive(Default)]
pub struct BackgroundDdl {
    /// Notified when an apply worker may have recorded a statement, before its transaction commits.
    pub recorded: Notify,
    /// Changes when a pending statement has completed or failed.
    pub ended: watch::Sender<()>,
    /// The statements that have not completed, in order.
    pub pending: Mutex<Vec<PendingStatement>>,
    /// Kept here because an apply worker is restarted when its transaction times out.
    lock_waits: Mutex<BTreeMap<NodeId, LockWait>>,
}

impl BackgroundDdl {
    /// Records that a statement is waiting for a client's lock, and returns for how long it has been.
    pub fn note_lock_wait(&self, origin: NodeId, statement: StatementKey) -> Duration {
        let now = Instant::now();
        let mut waits = self.lock_waits.lock();
        let earlier = waits
            .get(&origin)
            .filter(|wait| wait.statement == statement && now - wait.last_seen < WAIT_ENDS_AFTER);
        let first_seen = earlier.map_or(now, |wait| wait.first_seen);
        waits.insert(origin, LockWait { statement, first_seen, last_seen: now });
        now - first_seen
    }
}
