//! Measures how close the server is to transaction ID wraparound.

use anyhow::Result;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_core::doctor::XidAges;
use synapsedb_pg::client::Client;

/// The gauges of [`XidAges`].
#[derive(Default)]
pub(super) struct Metrics {
    database: Gauge,
    slot: Gauge,
    freeze_max: Gauge,
}

/// Reads the current ages.
///
/// # Errors
/// The server cannot be queried.
pub async fn read(client: &Client) -> Result<XidAges> {
    let row = client.query_one(include_str!("xid_age.sql"), &[]).await?;
    Ok(XidAges {
        database: row.get(0),
        database_age: row.get(1),
        slot: row.get(2),
        slot_age: row.get(3),
        freeze_max_age: row.get(4),
    })
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let mut add =
            |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        add(
            "synapsedb_postgres_xid_age",
            "Age of the oldest unfrozen transaction ID",
            &metrics.database,
        );
        add(
            "synapsedb_postgres_slot_xid_age",
            "Age of the oldest transaction ID that a slot retains",
            &metrics.slot,
        );
        add(
            "synapsedb_postgres_freeze_max_age",
            "The server's autovacuum_freeze_max_age",
            &metrics.freeze_max,
        );
        metrics
    }

    pub(super) fn set(&self, ages: &XidAges) {
        self.freeze_max.set(ages.freeze_max_age);
        self.database.set(ages.database_age);
        self.slot.set(ages.slot_age);
    }
}
