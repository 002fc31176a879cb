//! Polling intervals and retry backoff. A task polls frequently while it is busy and rarely while it is idle, and waits
//! longer after each failure. An agent has several such tasks, and every poll wakes a CPU.

use std::time::Duration;

use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::backoff::{self, Backoff};
use tokio::time::{Instant, sleep_until};

use crate::config::Config;

/// While something happens.
const BUSY: Duration = Duration::from_millis(50);

/// While nothing does.
const QUIET: Duration = Duration::from_millis(250);

/// The time of the next poll.
pub(crate) struct PollTimer {
    next: Instant,
}

impl PollTimer {
    /// Due at once.
    pub(crate) fn new() -> Self {
        Self { next: Instant::now() }
    }

    /// Waits until it is due. Cancel safe.
    pub(crate) async fn due(&self) {
        sleep_until(self.next).await;
    }

    /// It was looked, and nothing is going on if it `is_quiet`.
    pub(crate) fn looked(&mut self, is_quiet: bool) {
        self.next = tick::after(Instant::now(), if is_quiet { QUIET } else { BUSY });
    }

    /// Something happens: the next look does not wait for long.
    pub(crate) fn stir(&mut self) {
        self.next = self.next.min(tick::after(Instant::now(), BUSY));
    }
}

/// The waits of this component, from `retry_min_ms` to `retry_max_ms`.
pub(crate) fn backoff(config: &Config) -> Backoff {
    Backoff::new(backoff::Config { first_ms: config.retry_min_ms, limit_ms: config.retry_max_ms })
}

/// Something failed: waits as long as is due.
pub(crate) async fn wait(backoff: &mut Backoff) {
    tokio::time::sleep(Duration::from_millis(backoff.failed(rand::random()))).await;
}

/// [`wait`], ended by a shutdown.
pub(crate) async fn pause(backoff: &mut Backoff, stop: &Shutdown) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = wait(backoff) => {}
    }
}
