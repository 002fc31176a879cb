//! Estimates how long writes would pause if this node had to replace the primary now.

use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use synapsedb_replication as replication;

use super::Handle;
use super::api::TakeoverStatus;

/// Computes the estimate on request.
#[derive(Clone)]
pub(super) struct Estimator {
    pub(super) failover: Handle,
    /// The time to detect a failed host and to await the end of its lease.
    pub(super) detection_ms: u64,
    pub(super) main_name: String,
    pub(super) main: replication::Handle,
    pub(super) databases: replication::databases::Handle,
}

impl Estimator {
    pub(super) fn status(&self) -> TakeoverStatus {
        let mut backlog_ms = self.databases.catch_up_ms();
        backlog_ms.insert(self.main_name.clone(), self.main.catch_up_ms());
        // The databases catch up concurrently.
        let longest_ms = backlog_ms.values().copied().max().unwrap_or(0);
        let is_candidate = self.failover.successors.borrow().includes_this_node;
        let expected_ms = is_candidate.then_some(self.detection_ms.saturating_add(longest_ms));
        TakeoverStatus { expected_ms, backlog_ms }
    }
}

impl std::fmt::Debug for Estimator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("failover::Estimator")
    }
}

impl Collector for Estimator {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let metric = encoder.encode_descriptor(
            "synapsedb_failover_expected_seconds",
            "Expected write pause if this node replaced the primary now; 0 if it is not a candidate",
            None,
            MetricType::Gauge,
        )?;
        let expected = Duration::from_millis(self.status().expected_ms.unwrap_or(0));
        ConstGauge::new(expected.as_secs_f64()).encode(metric)
    }
}
