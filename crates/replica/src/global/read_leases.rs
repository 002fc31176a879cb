//! Makes votes wait for the routers that read this node's shards without catching up.
//!
//! A global transaction is acknowledged before its voters have committed it, so such a router could miss it.

use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

/// How long a read lease lasts at most.
pub const READ_LEASE: Duration = Duration::from_millis(250);

/// The read leases that this node has granted.
pub struct ReadLeases {
    end: watch::Sender<Instant>,
    awaited: Notify,
}

impl Default for ReadLeases {
    /// Assumes an active lease, because the previous agent may have granted one.
    fn default() -> Self {
        Self { end: watch::Sender::new(Instant::now() + READ_LEASE), awaited: Notify::new() }
    }
}

impl ReadLeases {
    /// Records a lease. The caller checks its conditions afterwards, so that it cannot miss a concurrent waiter.
    pub fn extend(&self) {
        self.end.send_replace(Instant::now() + READ_LEASE);
    }

    /// Waits until the current leases have been revoked or have expired.
    pub async fn await_end(&self) {
        let end = *self.end.borrow();
        if end > Instant::now() {
            self.awaited.notify_one();
            drop(
                timeout_at(end, self.end.subscribe().wait_for(|end| *end <= Instant::now())).await,
            );
        }
    }

    /// Returns when a task waits for the end of the leases.
    pub async fn awaited(&self) {
        self.awaited.notified().await;
    }

    /// Records that no lease is left.
    pub fn revoked(&self) {
        self.end.send_replace(Instant::now());
    }
}
