//! The component's metrics: `synapsedb_failover_*`.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Default)]
pub(super) struct Metrics {
    pub(super) primary: Gauge,
    pub(super) epoch: Gauge,
    pub(super) nobody_eligible: Gauge,
    pub(super) appointments: Counter,
    pub(super) appointment_failures: Counter,
    pub(super) registration_failures: Counter,
    pub(super) disk_sync_seconds: Gauge<f64, AtomicU64>,
    pub(super) slow_disk: Gauge,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "synapsedb_failover_primary",
            "The primary's node number, 0 while there is none",
            metrics.primary.clone(),
        );
        registry.register(
            "synapsedb_failover_epoch",
            "The epoch of the primary",
            metrics.epoch.clone(),
        );
        registry.register(
            "synapsedb_failover_nobody_eligible",
            "1 while a primary is needed and no node could be it, on the leader",
            metrics.nobody_eligible.clone(),
        );
        registry.register(
            "synapsedb_failover_appointments",
            "Primaries that this node has appointed",
            metrics.appointments.clone(),
        );
        registry.register(
            "synapsedb_failover_appointment_failures",
            "Appointments that were not committed or came too late",
            metrics.appointment_failures.clone(),
        );
        registry.register(
            "synapsedb_failover_registration_failures",
            "Attempts to register this node that were not committed",
            metrics.registration_failures.clone(),
        );
        registry.register(
            "synapsedb_failover_disk_sync_seconds",
            "Median sync time of this node's disks in the last 15 seconds",
            metrics.disk_sync_seconds.clone(),
        );
        registry.register(
            "synapsedb_failover_slow_disk",
            "1 while this node's disk is slow in comparison with those of a majority",
            metrics.slow_disk.clone(),
        );
        metrics
    }
}
