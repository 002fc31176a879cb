//! The metrics of the additional databases. They have no label per database, because test runners create many.

use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::instances::Manager;
use super::status;

struct Metrics(Arc<Manager>);

pub(super) fn registry(manager: Arc<Manager>) -> Registry {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Metrics(manager)));
    registry
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("databases::Metrics")
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let (manager, state) = (&self.0, self.0.state());
        for (name, help, value) in [
            ("replicated", "Additional databases", state.databases.existing.len()),
            (
                "active",
                "Additional databases that are not suspended",
                state.databases.active().count(),
            ),
            (
                "lagging",
                "Additional databases in which this node is behind",
                status::lag_warnings(manager).len(),
            ),
            (
                "warnings",
                "Other warnings about additional databases",
                status::warnings(manager).len(),
            ),
        ] {
            let name = format!("synapsedb_databases_{name}");
            let metric = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
            ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)).encode(metric)?;
        }
        Ok(())
    }
}
