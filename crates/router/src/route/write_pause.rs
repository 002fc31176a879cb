//! Pauses new writes during a switchover or a move of shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// A pause that an agent's workers share. Every pause has a timeout, because its holder may fail before resuming
/// writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct WritePause {
    /// The number of the active pause; 0 for none.
    running: Arc<AtomicU64>,
    last: Arc<AtomicU64>,
    /// The holder of the latest pause.
    holder: Arc<AtomicU64>,
    over: Arc<Notify>,
}

impl WritePause {
    /// Whether no write may begin.
    pub(crate) fn is_on(&self) -> bool {
        self.running.load(Ordering::Relaxed) != 0
    }

    /// Pauses new writes for at most this long. Must be called within a Tokio runtime.
    pub(crate) fn begin(&self, holder: u64, at_most: Duration) {
        self.holder.store(holder, Ordering::Relaxed);
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.running.store(number, Ordering::Relaxed);
        let pause = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(at_most).await;
            // Another pause may have started since.
            let ended =
                pause.running.compare_exchange(number, 0, Ordering::Relaxed, Ordering::Relaxed);
            if ended.is_ok() {
                pause.over.notify_waiters();
            }
        });
    }

    /// Resumes writes, unless another holder has paused them since.
    pub(crate) fn end(&self, holder: u64) {
        if self.holder.load(Ordering::Relaxed) == holder {
            self.running.store(0, Ordering::Relaxed);
            self.over.notify_waiters();
        }
    }

    /// Waits until no pause is in progress.
    pub(crate) async fn ended(&self) {
        loop {
            let over = self.over();
            if !self.is_on() {
                return;
            }
            over.await;
        }
    }

    /// Returns a future that completes when writes resume after it was first polled or enabled.
    pub(crate) fn over(&self) -> Notified<'_> {
        self.over.notified()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pause_expires_automatically_without_ending_the_next_pause() {
        let (pause, soon) = (WritePause::default(), Duration::from_millis(1));
        pause.begin(1, soon);
        while pause.is_on() {
            tokio::time::sleep(soon).await;
        }
        pause.begin(1, soon);
        pause.begin(2, Duration::from_secs(3600));
        tokio::time::sleep(soon * 20).await;
        assert!(pause.is_on());
        pause.end(1);
        assert!(pause.is_on(), "somebody else has begun since");
        pause.end(2);
        assert!(!pause.is_on());
    }
}
