//! The queue of keys to recheck because a local write was decoded only after a conflicting remote transaction had been
//! applied.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::{RowVersion, VersionVector};
use tokio::sync::Notify;

/// The time after which a recheck is overdue. The history that is retained for it is then limited.
const LONG: Duration = Duration::from_secs(5);

/// The change whose keys are rechecked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecheckTarget {
    /// The local change. Any older row with its keys loses.
    Winner,
    /// The remote change whose row the local write has deleted. The row loses if it is older.
    Deleted,
    /// A change under a non-default policy, for which a concurrent write was discovered late.
    Met,
    /// The remote change from whose row the local write has taken a unique value. Only the row version with this commit
    /// time loses, because a later version has its own values.
    Beaten(Timestamp),
}

/// A pending recheck of the keys that a local write has taken.
pub struct Recheck {
    /// The relation of the change as its stream describes it.
    pub relation: Bytes,
    /// The change.
    pub change: Bytes,
    /// The version of the local write or, under a non-default policy, of the change itself.
    pub version: RowVersion,
    /// The role of the change in the conflict.
    pub place: RecheckTarget,
    /// The remote transactions that may conflict. The recheck waits until they are applied.
    pub awaits: VersionVector,
    pub(crate) asked_at: Instant,
    /// The number of failed attempts.
    pub tries: u32,
    /// The earliest time of the next attempt.
    pub not_before: Option<Instant>,
}

impl Recheck {
    /// Creates a recheck that has not been attempted.
    pub fn new(
        (relation, change): (Bytes, Bytes),
        version: RowVersion,
        place: RecheckTarget,
        awaits: VersionVector,
    ) -> Self {
        let asked_at = Instant::now();
        Self { relation, change, version, place, awaits, asked_at, tries: 0, not_before: None }
    }
}

/// The queue of rechecks.
#[derive(Default)]
pub struct Rechecks {
    pending: Mutex<Vec<Recheck>>,
    /// Wakes the task that runs the rechecks.
    pub asked: Notify,
    /// Whether all rechecks are done, including those found at startup. Until then, the history is not pruned.
    are_done: AtomicBool,
    /// Whether the spools have been read at startup.
    are_told: AtomicBool,
    /// Since when the oldest deferred recheck has been waiting.
    waits_since: Mutex<Option<Instant>>,
}

impl Rechecks {
    /// Locks the rechecks that were queued and have not been taken yet.
    pub fn lock(&self) -> MutexGuard<'_, Vec<Recheck>> {
        self.pending.lock()
    }

    /// Queues the rechecks that were found in the spools at startup.
    pub(crate) fn begin(&self, rechecks: Vec<Recheck>) {
        self.lock().extend(rechecks);
        self.are_told.store(true, Ordering::Release);
        self.asked.notify_one();
    }

    /// Whether all rechecks are done, including those found at startup.
    pub fn are_done(&self) -> bool {
        self.are_done.load(Ordering::Acquire)
    }

    /// Whether the spools have been read at startup.
    pub fn are_told(&self) -> bool {
        self.are_told.load(Ordering::Acquire)
    }

    /// Whether a recheck is overdue, because its row is locked or a conflicting transaction is not applied.
    pub fn wait_for_long(&self) -> bool {
        let since = *self.waits_since.lock();
        since.is_some_and(|since| since.elapsed() > LONG)
    }

    /// Records the rechecks that had to be deferred.
    pub fn note_waiting(&self, waiting: &[Recheck]) {
        let since = waiting.iter().map(|recheck| recheck.asked_at).min();
        *self.waits_since.lock() = since;
    }

    /// Marks all rechecks as done, unless more have been queued.
    pub fn note_done(&self) {
        let pending = self.lock();
        if pending.is_empty() && self.are_told() {
            self.are_done.store(true, Ordering::Release);
        }
    }

    /// Signals that the writes for which the publisher queued rechecks are now in the spool.
    pub fn are_spooled(&self) {
        if !self.are_done() {
            self.asked.notify_one();
        }
    }

    /// Queues rechecks.
    pub fn look_at(&self, rechecks: Vec<Recheck>) {
        if !rechecks.is_empty() {
            let mut pending = self.lock();
            self.are_done.store(false, Ordering::Release);
            pending.extend(rechecks);
            self.asked.notify_one();
        }
    }
}
