//! The metrics registry, including the metrics of the agent process.

use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

/// A registry with the process metrics: `synapsedb_build_info`, `process_start_time_seconds`,
/// `process_resident_memory_bytes`, `process_cpu_seconds_total`. Components register theirs as
/// `synapsedb_<component>_<what>_<unit>`.
pub fn registry() -> Registry {
    let mut registry = Registry::default();
    let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
    registry.register("synapsedb_build", "The version of the agent", build);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    registry.register(
        "process_start_time_seconds",
        "When the agent started, in seconds since the Unix epoch",
        ConstGauge::new(now.as_secs_f64()),
    );
    registry.register_collector(Box::new(ResourceCollector));
    registry
}

/// Collects the agent's CPU and memory usage at scrape time.
#[derive(Debug)]
struct ResourceCollector;

impl Collector for ResourceCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let metric = encoder.encode_descriptor(
            "process_cpu_seconds",
            "Processor time that the agent has used, in seconds",
            None,
            MetricType::Counter,
        )?;
        ConstCounter::new(processor_seconds()).encode(metric)?;
        let Some(bytes) = resident_memory_bytes() else { return Ok(()) };
        let gauge = ConstGauge::new(i64::try_from(bytes).unwrap_or(i64::MAX));
        let metric = encoder.encode_descriptor(
            "process_resident_memory_bytes",
            "Resident memory of the agent in bytes",
            None,
            MetricType::Gauge,
        )?;
        gauge.encode(metric)
    }
}

/// Processor time of this process, all its threads together.
fn processor_seconds() -> f64 {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}

/// Resident memory of this process in bytes; `None` where the system has no `/proc`.
pub fn resident_memory_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_registry_includes_build_and_process_metrics() {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry()).unwrap();
        assert!(text.contains("synapsedb_build_info{version=\""), "{text}");
        assert!(text.contains("process_start_time_seconds "), "{text}");
        assert!(text.contains("process_resident_memory_bytes "), "{text}");
        assert!(text.contains("process_cpu_seconds_total 0."), "{text}");
        assert!(resident_memory_bytes().unwrap() > 1024 * 1024);
    }
}
