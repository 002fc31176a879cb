//! This node's clock. Detects that the clock was set back before the latest local commit, in which case a new write can
//! have an earlier timestamp than a write that it has seen.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_core::time::Timestamp;

/// The current time as a PostgreSQL timestamp.
pub fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_unix_us(i64::try_from(since_epoch.as_micros()).unwrap_or(i64::MAX))
}

/// The instant as RFC 3339 in UTC.
pub fn rfc3339(time: Timestamp) -> String {
    let since_epoch = Duration::from_micros(u64::try_from(time.unix_us()).unwrap_or(0));
    synapsedb_cluster::http::api::rfc3339(UNIX_EPOCH + since_epoch)
}

/// The timestamp in a format that PostgreSQL accepts in any session, and in its configuration, where `Z` is unknown.
pub fn sql_time(time: Timestamp) -> String {
    let nanos = i128::from(time.unix_us()) * 1000;
    let at = time::OffsetDateTime::from_unix_timestamp_nanos(nanos)
        .unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    format!(
        "{}-{:02}-{:02} {:02}:{:02}:{:02}.{:06}+00",
        at.year(),
        u8::from(at.month()),
        at.day(),
        at.hour(),
        at.minute(),
        at.second(),
        at.microsecond()
    )
}

/// The clock that supplies this node's commit timestamps.
pub struct OwnClock {
    latest: AtomicI64,
    told: AtomicBool,
    /// How far the clock is behind the latest local commit, in milliseconds.
    behind_ms: Gauge,
}

impl OwnClock {
    /// Creates the clock and registers its metric.
    pub fn new(registry: &mut Registry) -> Self {
        let behind_ms = Gauge::default();
        registry.register(
            "synapsedb_replication_clock_behind_milliseconds",
            "How far the clock is behind what was committed here: it was set back",
            behind_ms.clone(),
        );
        Self { latest: AtomicI64::new(i64::MIN), told: AtomicBool::new(false), behind_ms }
    }

    /// Records the commit time of a local transaction.
    pub fn committed(&self, time: Timestamp) {
        self.latest.fetch_max(time.0, Ordering::Relaxed);
    }

    /// How far the clock is behind the latest local commit, which happens only if it was set back.
    pub fn behind(&self) -> Option<Duration> {
        let us = self.latest.load(Ordering::Relaxed).saturating_sub(now().0);
        u64::try_from(us).ok().filter(|us| *us > 0).map(Duration::from_micros)
    }

    /// Returns whether the clock was set back, and logs that once.
    pub fn look(&self) -> bool {
        let behind = self.behind();
        let ms = behind.map_or(0, |behind| behind.as_millis());
        self.behind_ms.set(i64::try_from(ms).unwrap_or(i64::MAX));
        let told = self.told.swap(behind.is_some(), Ordering::Relaxed);
        if behind.is_some() && !told {
            tracing::error!(
                "the clock of this node was set back: it is {ms} ms behind the latest local commit. Another node \
                 becomes the primary until the clock has caught up; do not write to this node until then. \
                 Configure NTP to slew the clock"
            );
        }
        behind.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_counts_as_set_back_only_before_the_last_commit() {
        let clock = OwnClock::new(&mut Registry::default());
        assert_eq!((clock.behind(), clock.look()), (None, false), "nothing was committed");
        clock.committed(now());
        assert!(!clock.look());
        // As if it had been set back by a minute.
        clock.committed(now().plus_us(60_000_000));
        clock.committed(now());
        let behind = clock.behind().unwrap_or_default();
        assert!(
            behind > Duration::from_secs(50) && behind <= Duration::from_secs(60),
            "{behind:?}"
        );
        assert!(clock.look() && clock.behind_ms.get() > 50_000);
    }
}
