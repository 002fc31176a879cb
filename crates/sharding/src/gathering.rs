//! Groups the transactions of all routers on their owner, so that they share one round.
//!
//! A group starts when it has as many members as overlapped with the previous round, or after a limited delay.
//! To the protocol, a request that waits here is a delayed message.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The longest delay, as a multiple of the previous round's duration.
const DELAY_FACTOR: u32 = 4;
/// The round of a transaction must start within the unused end of its read lease.
const DELAY_MAX: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct Gathering {
    state: Mutex<State>,
    started: Notify,
}

#[derive(Default)]
struct State {
    /// The total number of requests that have arrived.
    arrived: u64,
    released: u64,
    /// The size of a complete group.
    expected: u64,
    delay: Duration,
}

impl Gathering {
    /// Runs `round` when the caller's group starts.
    pub(crate) async fn join<T>(&self, round: impl Future<Output = T>) -> T {
        let started = self.started.notified();
        let delay = {
            let mut state = self.state.lock();
            state.arrived += 1;
            (state.arrived - state.released < state.expected).then_some(state.delay)
        };
        if let Some(delay) = delay
            && timeout(delay, started).await.is_ok()
        {
            return round.await;
        }
        let before = self.release();
        let (start, result) = (Instant::now(), round.await);
        let mut state = self.state.lock();
        state.expected = state.arrived - before;
        state.delay = (DELAY_FACTOR * start.elapsed()).min(DELAY_MAX);
        result
    }

    /// Starts the current group, and returns the number of earlier requests.
    fn release(&self) -> u64 {
        let state = &mut *self.state.lock();
        self.started.notify_waiters();
        std::mem::replace(&mut state.released, state.arrived)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_group_waits_only_for_as_many_requests_as_overlapped_with_the_previous_round() {
        let gathering = Gathering::default();
        let request = || gathering.join(async {});
        assert!(request().now_or_never().is_some() && request().now_or_never().is_some());

        gathering.join(request()).await;
        gathering.state.lock().delay = Duration::from_secs(3600);
        let mut first = pin!(request());
        assert!(first.as_mut().now_or_never().is_none());
        assert!(request().now_or_never().is_some() && first.now_or_never().is_some());

        // After an incomplete group, a single request no longer waits.
        request().await;
        assert!(request().now_or_never().is_some());
    }
}
