//! The state that the apply workers share with the task that runs concurrent DDL in the background.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use tokio::sync::{Notify, watch};

/// A statement's wait counts as a new wait if the statement was not seen waiting for this long.
const WAIT_ENDS_AFTER: Duration = Duration::from_secs(30);
/// A drain's wait counts as ended after this time without a request. A waiting drain repeats its request sooner.
const DRAIN_ENDS_AFTER: Duration = Duration::from_secs(2);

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

/// When a drain was first and last seen waiting for this node. Its transaction can hold locks that stop writers.
#[derive(Default)]
pub struct DrainWait(Mutex<Option<(Instant, Instant)>>);

impl DrainWait {
    /// Records the outcome of one attempt of a drain.
    pub fn record(&self, is_waiting: bool) {
        let now = Instant::now();
        let first_seen = self.since().unwrap_or(now);
        *self.0.lock() = is_waiting.then_some((first_seen, now));
    }

    /// When the current wait started, if a drain is waiting.
    pub fn since(&self) -> Option<Instant> {
        let (first_seen, last_seen) = (*self.0.lock())?;
        (last_seen.elapsed() < DRAIN_ENDS_AFTER).then_some(first_seen)
    }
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
    /// A wait for the apply workers: by a drain, by a request for the DDL lock, or by DDL in another database.
    pub apply_wait: DrainWait,
    /// The wait of a drain for a pending statement on one of its tables.
    pub build_wait: DrainWait,
    /// The wait of a client until this node has applied the commits of the shard owners.
    pub shard_wait: DrainWait,
    /// The apply workers' lock waits, kept here because a worker is restarted when its transaction times out.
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
