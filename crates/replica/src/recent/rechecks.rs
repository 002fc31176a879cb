//! The queue of keys to recheck because a local write was decoded only after a conflicting remote transaction had been
//! applied.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::{RowVersion, VersionVector};
use tokio::sync::Notify;

/// From when on a place waits for long: then what is remembered for it has a bound.
const LONG: Duration = Duration::from_secs(5);

/// The change whose keys are rechecked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecheckTarget {
    /// Of the change of the local write: whatever is there and is older gives way.
    Winner,
    /// Of the remote change whose row the local write has deleted: what is older there gives way.
    Deleted,
    /// Of any change of a table with a policy of its own, which has met another one that was not known then.
    Met,
    /// Of the remote change from whose row the local write has taken a unique value. It gives way as that change, of
    /// this commit time, has written it: a later one has its own values.
    Beaten(Timestamp),
}

/// A place that a local write has taken.
pub struct Recheck {
    /// The relation of the change as its stream describes it.
    pub relation: Bytes,
    /// The change.
    pub change: Bytes,
    /// The version of the local write; of a change that was met, its own.
    pub version: RowVersion,
    /// Whose change it is.
    pub place: RecheckTarget,
    /// The transactions of others that may meet the place: until they are applied, nothing is there to be seen.
    pub awaits: VersionVector,
    pub(crate) asked_at: Instant,
    /// How often it was looked at in vain.
    pub tries: u32,
    /// Not to be looked at again before.
    pub not_before: Option<Instant>,
}

impl Recheck {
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

/// The places that are to be looked at.
#[derive(Default)]
pub struct Rechecks {
    pending: Mutex<Vec<Recheck>>,
    pub asked: Notify,
    /// Everything has been looked at, also what the spools told at the start: until then nothing is forgotten.
    are_done: AtomicBool,
    /// The spools have been read.
    are_told: AtomicBool,
    /// Since when the longest has waited that could not be looked at yet.
    waits_since: Mutex<Option<Instant>>,
}

impl Rechecks {
    /// Those that were asked for since they were taken last.
    pub fn lock(&self) -> MutexGuard<'_, Vec<Recheck>> {
        self.pending.lock()
    }

    /// The spools have been read at the start; these are to be looked at.
    pub(crate) fn begin(&self, rechecks: Vec<Recheck>) {
        self.lock().extend(rechecks);
        self.are_told.store(true, Ordering::Release);
        self.asked.notify_one();
    }

    /// Whether everything has been looked at, also what the spools told at the start.
    pub fn are_done(&self) -> bool {
        self.are_done.load(Ordering::Acquire)
    }

    /// Whether the spools have been read at the start.
    pub fn are_told(&self) -> bool {
        self.are_told.load(Ordering::Acquire)
    }

    /// Whether a place waits for long: somebody has its row locked, or what may meet it is not applied.
    pub fn wait_for_long(&self) -> bool {
        let since = *self.waits_since.lock();
        since.is_some_and(|since| since.elapsed() > LONG)
    }

    /// These could not be looked at yet.
    pub fn note_waiting(&self, waiting: &[Recheck]) {
        let since = waiting.iter().map(|recheck| recheck.asked_at).min();
        *self.waits_since.lock() = since;
    }

    /// Nothing of what was asked for so far waits, if nothing else was asked for.
    pub fn note_done(&self) {
        let pending = self.lock();
        if pending.is_empty() && self.are_told() {
            self.are_done.store(true, Ordering::Release);
        }
    }

    /// What the publisher has asked for is in the spool now.
    pub fn are_spooled(&self) {
        if !self.are_done() {
            self.asked.notify_one();
        }
    }

    /// These are to be looked at.
    pub fn look_at(&self, rechecks: Vec<Recheck>) {
        if !rechecks.is_empty() {
            let mut pending = self.lock();
            self.are_done.store(false, Ordering::Release);
            pending.extend(rechecks);
            self.asked.notify_one();
        }
    }
}
