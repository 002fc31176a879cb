//! Decides when apply is limited by reads, how far prefetching runs ahead, and how many sessions may assist apply.

use std::collections::VecDeque;

use crate::lsn::Lsn;

/// How long apply counts as delayed by reads after such a delay was last observed.
const DELAYED_MS: u64 = 3_000;
/// How long prefetching continues after any session was last seen reading.
const COLD_MS: u64 = 5_000;
/// The pause after a sample that found a backlog with another cause.
const RESAMPLE_MS: u64 = 1_000;
/// How many frames of a large transaction an apply worker can have read that the server has not applied yet.
const FRAMES_IN_FLIGHT: u64 = 32;

/// The commit LSN of a transaction, and the number of one of its frames.
pub type FramePosition = (Lsn, u64);

/// A sample of the activity of one origin's sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSample {
    /// No session was reading a page.
    NoReads,
    /// An apply session or a prefetch session was reading a page.
    Reads,
    /// Apply was behind, and spent most of its time on reads.
    ApplyDelayed,
}

/// Tracks whether the transactions of one origin need pages that are not cached.
#[derive(Debug, Default)]
pub struct ReadDetector {
    delayed_until_ms: u64,
    cold_until_ms: u64,
    resample_at_ms: u64,
}

impl ReadDetector {
    /// Whether the server should be sampled now.
    pub fn needs_sample(&self, now_ms: u64, is_behind: bool) -> bool {
        self.is_cold(now_ms) || is_behind && now_ms >= self.resample_at_ms
    }

    /// Records a sample. Any read prolongs prefetching, because prefetching itself removes the backlog.
    pub fn record(&mut self, now_ms: u64, sample: ReadSample) {
        match sample {
            ReadSample::ApplyDelayed => {
                if self.is_cold(now_ms) {
                    self.delayed_until_ms = now_ms + DELAYED_MS;
                }
                self.cold_until_ms = now_ms + COLD_MS;
            }
            ReadSample::Reads if self.is_cold(now_ms) => self.cold_until_ms = now_ms + COLD_MS,
            ReadSample::Reads => {}
            ReadSample::NoReads => self.resample_at_ms = now_ms + RESAMPLE_MS,
        }
    }

    /// Whether reads have recently delayed apply again, after the delay that started prefetching.
    pub fn is_delayed(&self, now_ms: u64) -> bool {
        now_ms < self.delayed_until_ms
    }

    /// Whether prefetching should run.
    pub fn is_cold(&self, now_ms: u64) -> bool {
        now_ms < self.cold_until_ms
    }
}

/// The position of an apply worker.
#[derive(Clone, Copy, Debug)]
pub struct ApplyPosition {
    /// The last committed transaction.
    pub committed: Lsn,
    /// The furthest frame of a large transaction that the worker has read.
    pub read: Option<FramePosition>,
}

impl ApplyPosition {
    /// Whether it is too late to prefetch for a frame.
    pub fn has_applied(&self, (lsn, frame): FramePosition) -> bool {
        lsn <= self.committed
            || self.read.is_some_and(|read| read.0 == lsn && read.1 > frame + FRAMES_IN_FLIGHT)
    }

    fn has_passed(&self, frame: FramePosition) -> bool {
        frame.0 <= self.committed || self.read.is_some_and(|read| read > frame)
    }
}

/// Limits the distance between prefetching and apply, so that pages are not evicted before they are used.
#[derive(Debug)]
pub struct Window {
    /// The frames that apply has not passed, with the number of their keys.
    frames: VecDeque<(FramePosition, usize)>,
    keys: usize,
    keys_max: usize,
}

impl Window {
    /// A window for a server with this many pages of `shared_buffers`.
    pub fn new(buffers: usize) -> Self {
        Self { frames: VecDeque::new(), keys: 0, keys_max: (buffers / 4).clamp(256, 16_384) }
    }

    /// Adds a frame.
    pub fn push(&mut self, frame: FramePosition, keys: usize) {
        self.frames.push_back((frame, keys.max(1)));
        self.keys += keys.max(1);
    }

    /// Adds a frame that fills the window until apply has passed it.
    pub fn push_barrier(&mut self, frame: FramePosition) {
        self.push(frame, self.keys_max);
    }

    /// Removes the frames that apply has passed, and returns whether another frame may be added.
    pub fn advance(&mut self, apply: ApplyPosition) -> bool {
        while let Some(&(_, keys)) = self.frames.front().filter(|first| apply.has_passed(first.0)) {
            self.frames.pop_front();
            self.keys -= keys;
        }
        self.keys < self.keys_max
    }
}

/// How many sessions prefetching and parallel apply may have together, if clients may use `usable` connections and
/// `others` are open for other purposes.
pub fn extra_sessions_max(usable: usize, others: usize) -> usize {
    (usable / 8).min(usable.saturating_sub(others) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_delayed_apply_starts_prefetching_and_any_read_prolongs_it() {
        let mut detector = ReadDetector::default();
        assert!(!detector.needs_sample(0, false) && detector.needs_sample(0, true));
        detector.record(0, ReadSample::Reads);
        detector.record(0, ReadSample::NoReads);
        assert!(!detector.is_cold(0) && !detector.needs_sample(500, true));
        detector.record(1_000, ReadSample::ApplyDelayed);
        assert!(!detector.is_delayed(1_000) && detector.needs_sample(1_200, false));
        detector.record(1_400, ReadSample::ApplyDelayed);
        assert!(detector.is_delayed(1_400));
        detector.record(5_000, ReadSample::Reads);
        assert!(detector.is_cold(9_000) && !detector.is_delayed(9_000));
        assert!(!detector.is_cold(10_000) && !detector.needs_sample(10_000, false));
    }

    #[test]
    fn the_window_follows_apply_within_a_transaction_and_stops_at_a_barrier() {
        let at = |lsn, frame| ApplyPosition { committed: Lsn(lsn), read: Some((Lsn(2), frame)) };
        let mut window = Window::new(4_000);
        window.push((Lsn(2), 1), 600);
        window.push((Lsn(2), 2), 600);
        assert!(!window.advance(at(1, 1)) && window.advance(at(1, 2)));
        assert!(!at(1, 2).has_applied((Lsn(2), 1)) && at(1, 40).has_applied((Lsn(2), 1)));
        window.push_barrier((Lsn(3), 0));
        assert!(!window.advance(at(2, 2)) && window.advance(at(3, 2)));
    }

    #[test]
    fn extra_sessions_leave_connections_for_clients() {
        assert_eq!([20, 380, 410].map(|others| extra_sessions_max(400, others)), [50, 10, 0]);
    }
}
