//! Waits for work whose duration grows with the data, and reports its progress.

use std::time::{Duration, Instant};

use synapsedb_core::stall::{StallDetector, Work};

/// How often progress is reported. Shorter waits report nothing.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// When a wait fails. A plain [`Duration`] converts to [`Timeout::Total`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// After this time, even if the work advances.
    Total(Duration),
    /// After this time without progress.
    Stall(Duration),
}

/// The error of a wait whose timeout has expired.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Expired {
    /// See [`Timeout::Total`].
    #[error("timed out after {0:?}")]
    Total(Duration),
    /// See [`Timeout::Stall`].
    #[error("no progress for {0:?}")]
    Stall(Duration),
}

/// A wait that has started.
pub struct Wait {
    timeout: Timeout,
    started: Instant,
    reported: Instant,
    detector: StallDetector,
}

impl Timeout {
    /// A total timeout if the user has specified `seconds`; otherwise a stall timeout of `default`.
    pub fn explicit_or(seconds: Option<u64>, default: Duration) -> Self {
        seconds.map_or(Self::Stall(default), |seconds| Self::Total(Duration::from_secs(seconds)))
    }

    /// How long a wait lasts if there is no progress.
    pub fn duration(self) -> Duration {
        let (Self::Total(duration) | Self::Stall(duration)) = self;
        duration
    }

    /// The same kind of timeout, but no longer than `limit`.
    pub fn at_most(self, limit: Duration) -> Self {
        match self {
            Self::Total(duration) => Self::Total(duration.min(limit)),
            Self::Stall(duration) => Self::Stall(duration.min(limit)),
        }
    }
}

impl From<Duration> for Timeout {
    fn from(duration: Duration) -> Self {
        Self::Total(duration)
    }
}

impl Wait {
    /// Starts a wait.
    pub fn new(timeout: Timeout) -> Self {
        let now = Instant::now();
        Self { timeout, started: now, reported: now, detector: StallDetector::default() }
    }

    /// Starts a wait that fails after `limit` without progress.
    pub fn unless_stalled(limit: Duration) -> Self {
        Self::new(Timeout::Stall(limit))
    }

    /// Records an observation, and passes its summary to `report` every [`REPORT_INTERVAL`].
    ///
    /// # Errors
    /// The timeout has expired.
    pub fn check(&mut self, work: &Work, report: impl FnOnce(&str)) -> Result<(), Expired> {
        let elapsed = self.started.elapsed();
        let stalled =
            Duration::from_millis(self.detector.observe(elapsed.as_millis() as u64, work));
        if self.reported.elapsed() >= REPORT_INTERVAL
            && let Some(summary) = work.summary()
        {
            report(&summary);
            self.reported = Instant::now();
        }
        match self.timeout {
            Timeout::Total(limit) if elapsed > limit => Err(Expired::Total(limit)),
            Timeout::Stall(limit) if stalled > limit => Err(Expired::Stall(limit)),
            Timeout::Total(_) | Timeout::Stall(_) => Ok(()),
        }
    }

    /// Blocks until `is_done`.
    ///
    /// # Errors
    /// The timeout has expired.
    pub fn until(
        mut self,
        mut is_done: impl FnMut() -> bool,
        mut observe: impl FnMut() -> Work,
        mut report: impl FnMut(&str),
    ) -> Result<(), Expired> {
        while !is_done() {
            self.check(&observe(), &mut report)?;
            std::thread::sleep(self.poll_interval());
        }
        Ok(())
    }

    /// Awaits a future.
    ///
    /// # Errors
    /// The timeout has expired, and the future has been dropped.
    pub async fn run<T>(
        mut self,
        future: impl Future<Output = T>,
        mut observe: impl FnMut() -> Work,
        mut report: impl FnMut(&str),
    ) -> Result<T, Expired> {
        let mut future = std::pin::pin!(future);
        loop {
            if let Ok(output) = tokio::time::timeout(self.poll_interval(), &mut future).await {
                return Ok(output);
            }
            self.check(&observe(), &mut report)?;
        }
    }

    /// The time until the next poll. Each poll reads `/proc`, so long waits poll less often.
    fn poll_interval(&self) -> Duration {
        (self.started.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_extends_only_the_default_timeout() {
        let wait = |explicit: Option<u64>, step: u64| {
            let (mut polls, mut value) = (0..3, 0);
            let observe = || {
                value += step;
                Work { counters: [("rows".to_owned(), value)].into(), ..Work::default() }
            };
            let wait = Wait::new(Timeout::explicit_or(explicit, Duration::ZERO));
            wait.until(|| polls.next().is_none(), observe, |_| {})
        };
        assert_eq!(wait(None, 1), Ok(()));
        assert_eq!(wait(None, 0), Err(Expired::Stall(Duration::ZERO)));
        assert_eq!(wait(Some(0), 1), Err(Expired::Total(Duration::ZERO)));
    }
}
