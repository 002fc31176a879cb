//! Backoff: the delay before a retry, which grows with the number of consecutive failures.

/// The limits of a backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The maximum delay after the first failure, in milliseconds; it doubles with each further failure.
    pub first_ms: u64,
    /// The upper limit of the delay, in milliseconds.
    pub limit_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { first_ms: 50, limit_ms: 5_000 }
    }
}

/// Counts failures and computes the retry delay.
#[derive(Clone, Debug)]
pub struct Backoff {
    config: Config,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff with no recorded failures.
    pub fn new(config: Config) -> Self {
        Self { config, failures: 0 }
    }

    /// Records a failure and returns the delay before the next attempt, in milliseconds. `jitter` is any random number;
    /// it spreads the delays over the upper half of the range, so that callers that failed together do not retry
    /// together.
    pub fn failed(&mut self, jitter: u32) -> u64 {
        let delay_ms = delay_ms(&self.config, self.failures, jitter);
        self.failures = self.failures.saturating_add(1);
        delay_ms
    }

    /// Records a success, which resets the delay.
    pub fn succeeded(&mut self) {
        self.failures = 0;
    }

    /// The number of consecutive failures.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

/// The delay in milliseconds after a failure with `before` preceding failures.
fn delay_ms(config: &Config, before: u32, jitter: u32) -> u64 {
    let doubled = config.first_ms.saturating_mul(1u64.checked_shl(before).unwrap_or(u64::MAX));
    let most = doubled.min(config.limit_ms);
    let half = most / 2;
    let spread = u128::from(most - half) * u128::from(jitter) / u128::from(u32::MAX);
    half + u64::try_from(spread).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_limit_and_resets_after_a_success() {
        let mut backoff = Backoff::new(Config { first_ms: 100, limit_ms: 1000 });
        let waits: Vec<u64> = (0..6).map(|_| backoff.failed(u32::MAX)).collect();
        assert_eq!(waits, [100, 200, 400, 800, 1000, 1000]);
        assert_eq!(backoff.failures(), 6);
        backoff.succeeded();
        assert_eq!(backoff.failed(0), 50);
    }

    proptest::proptest! {
        #[test]
        fn jitter_keeps_the_delay_between_half_and_all_of_its_maximum(
            first_ms: u64, limit_ms: u64, before: u32, jitter: u32,
        ) {
            let config = Config { first_ms, limit_ms };
            let most = delay_ms(&config, before, u32::MAX);
            let wait = delay_ms(&config, before, jitter);
            proptest::prop_assert!(wait <= most && most <= limit_ms && wait >= most / 2);
        }
    }
}
