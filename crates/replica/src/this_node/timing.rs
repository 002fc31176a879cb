//! Polling intervals and retry backoff. A task polls frequently while it is busy and rarely while it is idle, and waits
//! longer after each failure. An agent has several such tasks, and every poll wakes a CPU.

use std::time::Duration;

use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::backoff::{self, Backoff};
use tokio::time::{Instant, sleep_until};

use crate::config::Config;

/// The interval while the task is busy.
const BUSY: Duration = Duration::from_millis(50);

/// The interval while the task is idle.
const QUIET: Duration = Duration::from_millis(250);

/// The minimum pause between two scans of the catalogs for changes that PostgreSQL does not report.
pub const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The pause as a multiple of the scan's duration, which limits the load in a database with many objects.
const PAUSE_FACTOR: u32 = 20;
/// The longest pause, because a stalled machine can make one scan arbitrarily slow.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The time of the next poll.
pub struct PollTimer {
    next: Instant,
}

impl PollTimer {
    /// The first poll is due immediately.
    pub fn due_now() -> Self {
        Self { next: Instant::now() }
    }

    /// Waits until it is due. Cancel safe.
    pub async fn due(&self) {
        sleep_until(self.next).await;
    }

    /// Records a poll, which found no activity if it `is_quiet`.
    pub fn looked(&mut self, is_quiet: bool) {
        self.next = tick::after(Instant::now(), if is_quiet { QUIET } else { BUSY });
    }

    /// Records activity, so that the next poll is due soon.
    pub fn stir(&mut self) {
        self.next = self.next.min(tick::after(Instant::now(), BUSY));
    }
}

/// The retry backoff, from `retry_min_ms` to `retry_max_ms`.
pub fn backoff(config: &Config) -> Backoff {
    Backoff::new(backoff::Config { first_ms: config.retry_min_ms, limit_ms: config.retry_max_ms })
}

/// Waits for the backoff delay after a failure.
pub async fn wait(backoff: &mut Backoff) {
    tokio::time::sleep(Duration::from_millis(backoff.failed(rand::random()))).await;
}

/// [`wait`], ended by a shutdown.
pub async fn pause(backoff: &mut Backoff, stop: &Shutdown) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = wait(backoff) => {}
    }
}

/// The pause after a scan. `duration` excludes the resulting work, such as the checkpoint for a tablespace.
pub fn pause_after(duration: Duration) -> Duration {
    (duration * PAUSE_FACTOR).clamp(SCAN_INTERVAL_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_after_a_slow_scan_is_limited() {
        assert_eq!(pause_after(Duration::ZERO), SCAN_INTERVAL_MIN);
        assert_eq!(pause_after(Duration::from_millis(100)), Duration::from_secs(2));
        assert_eq!(pause_after(Duration::from_secs(15)), PAUSE_MAX);
    }
}
