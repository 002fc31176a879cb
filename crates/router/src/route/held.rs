//! Whether writes wait: while another node becomes the primary because somebody wants it, none may begin.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Shared by the workers of an agent. Whoever holds the writes up may be gone before letting them go, so each time has
/// an end of its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Held {
    /// The number of the time that is running; 0 for none.
    running: Arc<AtomicU64>,
    last: Arc<AtomicU64>,
    /// Who has begun the last one.
    holder: Arc<AtomicU64>,
    over: Arc<Notify>,
}

impl Held {
    /// Whether no write may begin.
    pub(crate) fn is_on(&self) -> bool {
        self.running.load(Ordering::Relaxed) != 0
    }

    /// From now on none may, for at most so long. Only inside of a runtime of Tokio.
    pub(crate) fn begin(&self, holder: u64, at_most: Duration) {
        self.holder.store(holder, Ordering::Relaxed);
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.running.store(number, Ordering::Relaxed);
        let held = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(at_most).await;
            // Another time may have begun since.
            let ended =
                held.running.compare_exchange(number, 0, Ordering::Relaxed, Ordering::Relaxed);
            if ended.is_ok() {
                held.over.notify_waiters();
            }
        });
    }

    /// They may again, unless somebody else holds them up by now.
    pub(crate) fn end(&self, holder: u64) {
        if self.holder.load(Ordering::Relaxed) == holder {
            self.running.store(0, Ordering::Relaxed);
            self.over.notify_waiters();
        }
    }

    /// Told when they may, from the moment on at which this is polled or enabled.
    pub(crate) fn over(&self) -> Notified<'_> {
        self.over.notified()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_time_ends_by_itself_and_does_not_end_the_next_one() {
        let (held, soon) = (Held::default(), Duration::from_millis(1));
        held.begin(1, soon);
        while held.is_on() {
            tokio::time::sleep(soon).await;
        }
        held.begin(1, soon);
        held.begin(2, Duration::from_secs(3600));
        tokio::time::sleep(soon * 20).await;
        assert!(held.is_on());
        held.end(1);
        assert!(held.is_on(), "somebody else has begun since");
        held.end(2);
        assert!(!held.is_on());
    }
}
