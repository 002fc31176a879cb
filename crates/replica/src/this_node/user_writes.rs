//! Signals to polling loops whether users have written to a database, so that an idle database is not polled.
//!
//! The publisher and the apply workers report every transaction but the probes. `monitoring::write_detector` reports
//! the writes that logical decoding does not show.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

/// A database is idle after this time without a write.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// How many polls follow a write. The publisher can report a commit before it is visible.
const POLLS_PER_WRITE: u8 = 2;

type LastWrite = watch::Sender<Instant>;

/// The writes to one database.
pub struct UserWrites {
    last: Arc<LastWrite>,
    /// The server's other replicated databases, by name. Only the default database has them.
    others: Mutex<BTreeMap<String, Weak<LastWrite>>>,
}

impl Default for UserWrites {
    fn default() -> Self {
        Self { last: Arc::new(watch::Sender::new(Instant::now())), others: Mutex::default() }
    }
}

impl UserWrites {
    /// Creates the signal of another database, which the detector of this database then serves too.
    pub fn of_database(&self, name: &str) -> Self {
        let other = Self::default();
        self.others.lock().insert(name.to_owned(), Arc::downgrade(&other.last));
        other
    }

    /// Whether the write detector also serves other databases.
    pub fn has_other_databases(&self) -> bool {
        let mut others = self.others.lock();
        others.retain(|_, last| last.strong_count() > 0);
        !others.is_empty()
    }

    /// Reports a write, which wakes the polling loops.
    pub fn report(&self) {
        self.last.send_replace(Instant::now());
    }

    /// Reports a write to each of the other databases whose name matches.
    pub fn report_to_others(&self, matches: impl Fn(&str) -> bool) {
        for (name, last) in &*self.others.lock() {
            if let Some(last) = last.upgrade().filter(|_| matches(name)) {
                last.send_replace(Instant::now());
            }
        }
    }

    /// Whether no write was reported recently.
    pub fn is_idle(&self) -> bool {
        self.last.borrow().elapsed() >= IDLE_AFTER
    }

    /// Whether the last write was before `instant`.
    pub fn was_before(&self, instant: Instant) -> bool {
        *self.last.borrow() < instant
    }

    /// A watch for one loop, whose first poll is due immediately.
    pub fn watch(&self) -> WriteWatch {
        WriteWatch { last: self.last.subscribe(), polls_left: 1 }
    }
}

/// Decides when one loop polls. Consult it before the poll, so that a write during the poll causes another.
pub struct WriteWatch {
    last: watch::Receiver<Instant>,
    polls_left: u8,
}

impl WriteWatch {
    /// Whether a poll is due. The poll then counts as done.
    pub fn take_due(&mut self) -> bool {
        if self.last.borrow_and_update().has_changed() {
            self.polls_left = POLLS_PER_WRITE;
        }
        let is_due = self.polls_left > 0;
        self.polls_left = self.polls_left.saturating_sub(1);
        is_due
    }

    /// Waits until a poll is due. Cancel safe.
    pub async fn due(&mut self) {
        while !self.take_due() {
            if self.last.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            self.polls_left = POLLS_PER_WRITE;
        }
    }

    /// Makes another poll due if the last one has left work.
    pub fn repeat_if(&mut self, has_work: bool) {
        self.polls_left = self.polls_left.max(has_work.into());
    }
}
