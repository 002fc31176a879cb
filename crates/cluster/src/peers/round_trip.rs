//! Estimates the round-trip time to a peer, so that timeouts can follow it.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

/// The service that responds immediately. An older agent responds with an error, which takes as long.
pub(super) const SERVICE: &str = "peers.ping";
/// The estimate is the shortest of this many measurements, so that a pause of either agent does not count.
const SAMPLES: usize = 3;
/// The round trip that the configured timeouts allow for.
const LOCAL: Duration = Duration::from_millis(20);
/// Timeouts do not grow beyond this delay.
const DELAY_MAX: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the round trip seems to rise.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

/// The latest measurements.
#[derive(Default)]
pub(super) struct RoundTrip(Mutex<VecDeque<Duration>>);

impl RoundTrip {
    /// Records a measurement, and returns the time until the next one is due.
    pub(super) fn record(&self, sample: Duration) -> Duration {
        let mut samples = self.0.lock();
        samples.push_front(sample);
        samples.truncate(SAMPLES);
        let is_rising = samples.iter().any(|earlier| sample > *earlier + LOCAL);
        if is_rising || samples.len() < SAMPLES { CONFIRMATION_INTERVAL } else { INTERVAL }
    }

    /// The estimated round-trip time; zero before the first measurement.
    pub(super) fn estimate(&self) -> Duration {
        self.0.lock().iter().copied().min().unwrap_or_default()
    }

    /// The part of the round trip that the configured timeouts do not allow for.
    pub(super) fn delay(&self) -> Duration {
        self.estimate().saturating_sub(LOCAL).min(DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_ignores_spikes_and_follows_lasting_changes() {
        let round_trip = RoundTrip::default();
        let delays = [2, 5_000, 2, 280, 280, 280, 2].map(|sample_ms| {
            round_trip.record(Duration::from_millis(sample_ms));
            round_trip.delay().as_millis()
        });
        assert_eq!(delays, [0, 0, 0, 0, 0, 260, 0]);
    }
}
