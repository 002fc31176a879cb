//! Batches reads of the replication stream when the transaction rate is so high that reading each transaction
//! individually would waste CPU time in both the server and the agent.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use synapsedb_pg::readiness::watch;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The window in which transactions are counted.
const SPAN: Duration = Duration::from_millis(20);

/// The rate in transactions per second from which reads are batched.
const RATE_MIN: u64 = 500;

/// The rate from which reads are batched under CPU contention.
const SCARCE_RATE_MIN: u64 = 100;

/// The target number of transactions in a batch, which fill about a quarter of the socket buffer.
const GATHERED: u64 = 32;

/// The minimum delay, because the wait itself has a cost.
const GATHER_MIN: Duration = Duration::from_micros(200);

/// The maximum delay without CPU contention.
const GATHER_FREE_MAX: Duration = Duration::from_millis(5);

/// Under CPU contention, the delay is this multiple of the wake-up latency. The CPU time that each wake-up takes from
/// the server's sessions then matters more than the lag.
const PER_LATENESS: u32 = 40;

/// The wake-up latency that indicates CPU contention.
const SCARCE: Duration = Duration::from_micros(300);

/// How often the wake-up latency is sampled while reads are not batched.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The weight of a new sample in the moving average of the latency.
const WEIGHT: u32 = 32;

/// From this many messages in one transaction, the rest of the transaction is read in batches too.
const BULK_MESSAGES: u64 = 1000;

/// The delay within such a transaction, in which the server fills about half of the socket buffer.
const BULK_GATHER: Duration = Duration::from_micros(300);

/// No delay follows a batch of this size, because the server may be waiting for buffer space.
const GATHER_BYTES_MAX: usize = 32 << 10;

/// Decides how long the publisher waits between two reads. Every message wakes the reader, which costs more than
/// processing the message. At a high rate the reader therefore lets messages accumulate briefly, and for longer under
/// CPU contention. A slower stream is read immediately.
pub(super) struct ReadBatcher {
    since: Instant,
    count: u64,
    /// The maximum delay; zero disables batching.
    gather_max: Duration,
    /// The current delay, if the rate is high enough for batching.
    gather: Option<Duration>,
    /// The moving average of the wake-up latency.
    lateness: Duration,
    looked: Instant,
    /// A dedicated timer, because the runtime's timers have a resolution of only one or two milliseconds.
    timer: AsyncFd<OwnedFd>,
    /// The number of messages of the open transaction or streamed block.
    messages: u64,
    /// The size of the messages in the current batch.
    bytes: usize,
}

impl ReadBatcher {
    /// # Errors
    /// The timer cannot be created.
    pub(super) fn new(gather_max: Duration) -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = watch(timerfd_create(TimerfdClockId::Monotonic, flags)?, Interest::READABLE)?;
        let (since, looked) = (Instant::now(), Instant::now());
        let lateness = Duration::ZERO;
        Ok(Self {
            since,
            count: 0,
            gather_max,
            gather: None,
            lateness,
            looked,
            timer,
            messages: 0,
            bytes: 0,
        })
    }

    pub(super) fn count_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    pub(super) fn count_message(&mut self) {
        self.messages += 1;
    }

    /// Records the end of a transaction or of a streamed block.
    pub(super) fn reset_messages(&mut self) {
        self.messages = 0;
    }

    /// Whether the open transaction is large enough to be read in batches even while commits wait for other nodes.
    pub(super) fn is_bulk(&self) -> bool {
        self.messages >= BULK_MESSAGES && !self.gather_max.is_zero()
    }

    /// Ends a batch without a delay and without counting it toward the rate.
    pub(super) fn skip_delay(&mut self) {
        self.bytes = 0;
    }

    /// Ends a batch of this many transactions. Returns how long to wait before the next read.
    pub(super) fn end_batch(&mut self, transactions: u64) -> Option<Duration> {
        let bytes = std::mem::take(&mut self.bytes);
        let by_rate = self.counted(transactions);
        let gather = if self.is_bulk() { Some(BULK_GATHER) } else { by_rate };
        gather.filter(|_| bytes < GATHER_BYTES_MAX)
    }

    /// Records that `count` transactions were read. Returns the delay before the next read if the rate is high.
    fn counted(&mut self, count: u64) -> Option<Duration> {
        self.count += count;
        let elapsed = self.since.elapsed();
        if elapsed >= SPAN {
            let rate = rate(self.count, elapsed);
            self.gather = gather(rate, self.lateness, self.gather_max);
            (self.since, self.count) = (Instant::now(), 0);
            let looks = rate >= SCARCE_RATE_MIN && self.looked.elapsed() >= LOOK_EVERY;
            if self.gather.is_none() && looks && !self.gather_max.is_zero() {
                return Some(GATHER_MIN);
            }
        }
        self.gather
    }

    /// Waits while transactions accumulate.
    ///
    /// # Errors
    /// The timer fails.
    pub(super) async fn wait(&mut self, gather: Duration) -> io::Result<()> {
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec { tv_sec: 0, tv_nsec: gather.subsec_nanos().into() },
        };
        let due = Instant::now() + gather;
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        loop {
            let mut ready = self.timer.readable().await?;
            let mut expirations = [0; 8];
            let read =
                ready.try_io(|timer| Ok(rustix::io::read(timer.get_ref(), &mut expirations)?));
            if let Ok(read) = read {
                self.looked = Instant::now();
                let late = self.looked.saturating_duration_since(due);
                self.lateness = (self.lateness * (WEIGHT - 1) + late) / WEIGHT;
                return read.map(|_| ());
            }
        }
    }
}

/// The rate per second.
fn rate(count: u64, elapsed: Duration) -> u64 {
    let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX).max(1);
    count.saturating_mul(1_000_000) / us
}

/// The batching delay for a transaction rate and a wake-up latency.
fn gather(rate: u64, lateness: Duration, max: Duration) -> Option<Duration> {
    let (rate_min, longest) = match lateness >= SCARCE {
        true => (SCARCE_RATE_MIN, lateness * PER_LATENESS),
        false => (RATE_MIN, GATHER_FREE_MAX),
    };
    if max.is_zero() || rate < rate_min {
        return None;
    }
    let longest = longest.min(max).max(GATHER_MIN);
    let full = Duration::from_micros(GATHERED.saturating_mul(1_000_000) / rate);
    Some(full.clamp(GATHER_MIN, longest))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const MAX: Duration = Duration::from_millis(20);

    #[test]
    fn reads_are_batched_only_at_high_rates() {
        let of = |count, ms| gather(rate(count, Duration::from_millis(ms)), Duration::ZERO, MAX);
        assert_eq!((of(0, 20), of(9, 20), of(19, 40), of(1, 1000)), (None, None, None, None));
        assert_eq!(of(10, 20), Some(GATHER_FREE_MAX), "500 per second");
        assert_eq!(of(200, 20), Some(Duration::from_micros(3200)), "10,000 per second");
        assert_eq!(of(320, 10), Some(Duration::from_millis(1)), "32,000 per second");
        assert_eq!(of(100_000, 10), Some(GATHER_MIN));
        assert_eq!(gather(5_000, Duration::ZERO, Duration::ZERO), None, "never");
    }

    #[test]
    fn cpu_contention_lowers_the_threshold_and_extends_the_delay() {
        let of = |rate, us| gather(rate, Duration::from_micros(us), MAX);
        assert_eq!((of(100, 299), of(99, 300)), (None, None));
        assert_eq!(of(100, 300), Some(Duration::from_millis(12)));
        assert_eq!(of(1_000, 100), Some(GATHER_FREE_MAX));
        assert_eq!(of(1_000, 299), Some(GATHER_FREE_MAX));
        assert_eq!(of(1_000, 5_000), Some(MAX));
        assert_eq!(of(10_000, 5_000), Some(Duration::from_micros(3200)), "no more than fit");
        let short = Duration::from_millis(2);
        assert_eq!(gather(1_000, Duration::from_millis(5), short), Some(short));
    }

    #[tokio::test]
    async fn wake_up_latency_is_detected() {
        let mut batcher = ReadBatcher::new(MAX).unwrap();
        for _ in 0..3 {
            let waited = batcher.wait(GATHER_MIN);
            let busy = async { std::thread::sleep(Duration::from_millis(20)) };
            tokio::join!(waited, busy).0.unwrap();
        }
        assert!(batcher.lateness >= Duration::from_millis(1), "{:?}", batcher.lateness);
        // A rate that would otherwise be read immediately is now batched.
        batcher.counted(0);
        std::thread::sleep(SPAN);
        assert!(batcher.counted(10).is_some_and(|gather| gather > GATHER_FREE_MAX));
    }
}
