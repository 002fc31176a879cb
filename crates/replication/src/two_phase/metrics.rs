//! The metrics of two-phase commit.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// See the [module](self).
pub(super) struct Metrics {
    results: Family<[(&'static str, &'static str); 1], Counter>,
    commit_seconds: Histogram,
    prepared: Gauge,
    oldest_prepared_seconds: Gauge<f64, AtomicU64>,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            results: Family::default(),
            commit_seconds: Histogram::new(exponential_buckets(0.000_5, 2.0, 16)),
            prepared: Gauge::default(),
            oldest_prepared_seconds: Gauge::default(),
        };
        for result in ["committed", "aborted", "unknown"] {
            metrics.results.get_or_create(&[("result", result)]).inc_by(0);
        }
        registry.register(
            "synapsedb_transactions",
            "Global transactions of this router's clients, by result",
            metrics.results.clone(),
        );
        registry.register(
            "synapsedb_transactions_commit_seconds",
            "Time from the PREPARE of a global transaction to its commit",
            metrics.commit_seconds.clone(),
        );
        registry.register(
            "synapsedb_transactions_prepared",
            "Global transactions that are prepared on this node",
            metrics.prepared.clone(),
        );
        registry.register(
            "synapsedb_transactions_oldest_prepared_seconds",
            "Age of the oldest global transaction that is prepared on this node",
            metrics.oldest_prepared_seconds.clone(),
        );
        metrics
    }

    /// Counts a commit that took this long, or the SQLSTATE of a failure.
    pub(super) fn count(&self, result: Result<Duration, &str>) {
        let label = match result {
            Ok(duration) => {
                self.commit_seconds.observe(duration.as_secs_f64());
                "committed"
            }
            Err("08007") => "unknown",
            Err(_) => "aborted",
        };
        self.results.get_or_create(&[("result", label)]).inc();
    }

    pub(super) fn prepared(&self, count: i64, oldest_seconds: f64) {
        self.prepared.set(count);
        self.oldest_prepared_seconds.set(oldest_seconds);
    }
}
