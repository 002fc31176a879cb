//! Metrics of the connections between agents.

use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_core::ids::NodeId;

use super::CallError;
use crate::tls::Refusal;

/// Refusals are logged at most this often; all are counted.
const LOG_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Metrics {
    refused: Family<[(&'static str, &'static str); 1], Counter>,
    calls: Family<[(&'static str, &'static str); 2], Counter>,
    accepted: Gauge,
    round_trip: Family<[(&'static str, String); 1], Gauge<f64, AtomicU64>>,
    logged: Mutex<Option<Instant>>,
}

impl Metrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "synapsedb_peers_refused",
            "Connections between agents that were refused, by reason",
            metrics.refused.clone(),
        );
        registry.register(
            "synapsedb_peers_calls",
            "Calls to other agents, by service and outcome",
            metrics.calls.clone(),
        );
        registry.register(
            "synapsedb_peers_accepted_connections",
            "Connections of other agents that are open now",
            metrics.accepted.clone(),
        );
        registry.register(
            "synapsedb_peers_round_trip_seconds",
            "Last estimate of the round-trip time to another agent",
            metrics.round_trip.clone(),
        );
        metrics
    }

    pub(super) fn measured(&self, peer: NodeId, round_trip: Duration) {
        self.round_trip.get_or_create(&[("peer", peer.to_string())]).set(round_trip.as_secs_f64());
    }

    /// Counts a refusal, and logs it unless another refusal was logged recently.
    pub(super) fn refuse(&self, reason: Refusal, from: &str, detail: &str) {
        self.refused.get_or_create(&[("reason", reason.label())]).inc();
        let mut logged = self.logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(reason = reason.label(), from, "refused a connection: {detail}");
        }
    }

    /// Counts a refusal that occurs in normal operation.
    pub(super) fn refuse_quietly(&self, reason: Refusal, detail: &str) {
        self.refused.get_or_create(&[("reason", reason.label())]).inc();
        tracing::debug!("refused a connection: {detail}");
    }

    pub(super) fn called(&self, service: &'static str, error: Option<&CallError>) {
        let outcome = match error {
            None => "ok",
            Some(CallError::UnknownPeer { .. }) => "unknown_peer",
            Some(CallError::Unreachable { .. }) => "unreachable",
            Some(CallError::Disconnected { .. }) => "disconnected",
            Some(CallError::Timeout { .. }) => "timeout",
            Some(CallError::Remote { .. }) => "remote_error",
            Some(CallError::TooLong { .. }) => "too_long",
        };
        self.calls.get_or_create(&[("service", service), ("outcome", outcome)]).inc();
    }

    /// Counts an accepted connection as open until the returned guard is dropped.
    pub(super) fn accepted(&self) -> ConnectionGuard {
        self.accepted.inc();
        ConnectionGuard(self.accepted.clone())
    }
}

pub(super) struct ConnectionGuard(Gauge);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
