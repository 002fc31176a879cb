//! Exposes the admin console's data as metrics at scrape time, including those of PgBouncer's exporter under the same
//! names.

use std::fmt;
use std::sync::{Arc, Weak};

use prometheus_client::collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeMetric as _, MetricEncoder, NoLabelSet,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::Overview;
use super::console::{by_database, pool_rows};
use super::snapshot::{AccountTotals, Snapshot, endpoints, pools};
use crate::config::Endpoint;
use crate::servers::account::Totals;
use crate::servers::traffic::{BUCKETS, FlowCounts, Times, bound_seconds};

/// Exposes the router's current state as metrics at scrape time.
#[derive(Clone)]
pub(crate) struct Collector {
    overview: Weak<Overview>,
}

impl Collector {
    pub(crate) fn new(overview: &Arc<Overview>) -> Self {
        Self { overview: Arc::downgrade(overview) }
    }
}

impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("router::Collector")
    }
}

impl collector::Collector for Collector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let Some(overview) = self.overview.upgrade() else { return Ok(()) };
        let snapshots = overview.snapshots();
        let name = "synapsedb_router_clients";
        let help = "Clients by endpoint and by whether they have a server connection";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for clients in endpoints(&overview, &snapshots) {
            let idle = clients.clients.saturating_sub(clients.active + clients.waiting);
            for (state, count) in
                [("idle", idle), ("active", clients.active), ("waiting", clients.waiting)]
            {
                let labels = [("endpoint", clients.endpoint.name()), ("state", state)];
                ConstGauge::new(count as i64).encode(family.encode_family(&labels)?)?;
            }
        }
        let name = "synapsedb_router_server_connections";
        let help = "Server connections by role, database, node and state";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for pool in pools(&snapshots) {
            let node = pool.node.to_string();
            for (state, count) in
                [("active", pool.active), ("idle", pool.idle), ("connecting", pool.connecting)]
            {
                let labels = [
                    ("database", pool.database.as_str()),
                    ("user", pool.user.as_str()),
                    ("node", node.as_str()),
                    ("state", state),
                ];
                ConstGauge::new(count as i64).encode(family.encode_family(&labels)?)?;
            }
        }
        let total = |of: fn(&AccountTotals) -> u64| -> u64 {
            snapshots.iter().flat_map(|snapshot| &snapshot.accounts).map(of).sum()
        };
        for (name, help, value) in [
            ("transactions", "Transactions served", total(|a| a.totals.transactions)),
            ("queries", "Simple queries served", total(|a| a.totals.queries)),
            ("received_bytes", "Bytes received from clients", total(|a| a.totals.received)),
            ("sent_bytes", "Bytes sent to clients", total(|a| a.totals.sent)),
        ] {
            let name = format!("synapsedb_router_{name}");
            let counter = ConstCounter::new(value);
            let encoder = encoder.encode_descriptor(&name, help, None, counter.metric_type())?;
            counter.encode(encoder)?;
        }
        encode(&mut encoder, &overview, &snapshots)
    }
}

/// Encodes all metrics.
fn encode(
    encoder: &mut DescriptorEncoder,
    overview: &Overview,
    snapshots: &[Snapshot],
) -> fmt::Result {
    durations(encoder, overview, snapshots)?;
    pinned(encoder, snapshots)?;
    flows(encoder, snapshots)?;
    pgbouncer_pools(encoder, snapshots)?;
    pgbouncer_stats(encoder, snapshots)?;
    let max = ConstGauge::new(overview.clients_max() as i64);
    let name = "pgbouncer_config_max_client_connections";
    let help = "Maximum number of concurrent clients, router.clients_max";
    let encoder = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    max.encode(encoder)
}

fn histogram(mut metric: MetricEncoder, times: &Times) -> fmt::Result {
    let (sum, count) = (times.sum_us as f64 / 1e6, times.counts.iter().sum());
    let buckets = (0..=BUCKETS).map(|place| (bound_seconds(place), times.counts[place]));
    metric.encode_histogram::<NoLabelSet>(sum, count, &Vec::from_iter(buckets), None)
}

fn durations(
    encoder: &mut DescriptorEncoder,
    overview: &Overview,
    snapshots: &[Snapshot],
) -> fmt::Result {
    let name = "synapsedb_router_transaction_duration_seconds";
    let help = "Time for which transactions held a server connection, excluding pinned sessions";
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (endpoint, node, times) in summed(snapshots) {
        let labels = [("endpoint", endpoint.name().to_owned()), ("node", node.to_string())];
        histogram(family.encode_family(&labels)?, &times)?;
    }
    let name = "synapsedb_router_wait_duration_seconds";
    let help = "Wait time of clients that did not get a server connection immediately";
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for endpoint in overview.config().endpoints() {
        let mut times = Times::default();
        for snapshot in snapshots {
            times.add(&snapshot.waits[endpoint as usize]);
        }
        let labels = [("endpoint", endpoint.name())];
        histogram(family.encode_family(&labels)?, &times)?;
    }
    Ok(())
}

/// The durations of all workers, by endpoint and node.
fn summed(snapshots: &[Snapshot]) -> Vec<(Endpoint, u16, Times)> {
    let mut sums: std::collections::BTreeMap<(Endpoint, u16), Times> = Default::default();
    for flow in snapshots.iter().flat_map(|snapshot| &snapshot.flows) {
        sums.entry((flow.endpoint, flow.node.get())).or_default().add(&flow.durations);
    }
    sums.into_iter().map(|((endpoint, node), times)| (endpoint, node, times)).collect()
}

fn pinned(encoder: &mut DescriptorEncoder, snapshots: &[Snapshot]) -> fmt::Result {
    let sessions = || snapshots.iter().flat_map(|snapshot| &snapshot.sessions);
    let pinned = sessions().filter(|session| session.pin.is_some()).count();
    let longest = sessions().map(|session| session.waited).max().unwrap_or_default();
    let listening = sessions().filter(|session| session.channels > 0).count();
    let paused = snapshots.iter().any(|snapshot| snapshot.holds.pauses_any());
    for (name, help, value) in [
        ("pinned", "Clients that keep their server connection between transactions", pinned as f64),
        ("listening", "Clients that listen through a shared listener", listening as f64),
        ("wait_longest_seconds", "Wait time of the longest-waiting client", longest.as_secs_f64()),
        ("paused", "1 while an operator has paused a database", f64::from(u8::from(paused))),
    ] {
        let name = format!("synapsedb_router_{name}");
        let encoder = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
        ConstGauge::new(value).encode(encoder)?;
    }
    Ok(())
}

fn flows(encoder: &mut DescriptorEncoder, snapshots: &[Snapshot]) -> fmt::Result {
    let mut sums: std::collections::BTreeMap<(Endpoint, u16), FlowCounts> = Default::default();
    for flow in snapshots.iter().flat_map(|snapshot| &snapshot.flows) {
        sums.entry((flow.endpoint, flow.node.get())).or_default().add(&flow.counts);
    }
    let name = "synapsedb_router_assignments";
    let help = "Server connections assigned to clients, by endpoint and node";
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for ((endpoint, node), counts) in sums {
        let labels = [("endpoint", endpoint.name().to_owned()), ("node", node.to_string())];
        ConstCounter::new(counts.total).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

fn pgbouncer_pools(encoder: &mut DescriptorEncoder, snapshots: &[Snapshot]) -> fmt::Result {
    let rows = pool_rows(snapshots);
    for (place, (name, help)) in [
        ("client_active_connections", "Clients that are not waiting for a server connection"),
        ("client_waiting_connections", "Clients that are waiting for a server connection"),
        ("server_active_connections", "Server connections in use by clients"),
        ("server_idle_connections", "Idle server connections"),
        ("server_login_connections", "Server connections that are being opened"),
        ("client_maxwait_seconds", "Wait time of the longest-waiting client"),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("pgbouncer_pools_{name}");
        let mut family = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
        for (database, user, values) in &rows {
            let labels = [("database", database.as_str()), ("user", user.as_str())];
            ConstGauge::new(values[place]).encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}

/// A counter of PgBouncer's exporter: its name without `_total`, its help text and its value.
type ExporterCounter = (&'static str, &'static str, fn(&Totals) -> f64);

fn pgbouncer_stats(encoder: &mut DescriptorEncoder, snapshots: &[Snapshot]) -> fmt::Result {
    let databases = by_database(snapshots);
    let shown: [ExporterCounter; 10] = [
        ("sql_transactions_pooled", "Transactions served", |t| t.transactions as f64),
        ("queries_pooled", "Requests served", |t| t.cycles as f64),
        ("server_assignments", "Server connections assigned to clients", |t| t.assignments as f64),
        ("received_bytes", "Bytes received from clients", |t| t.received as f64),
        ("sent_bytes", "Bytes sent to clients", |t| t.sent as f64),
        ("server_in_transaction_seconds", "Time for which clients had a server connection", |t| {
            t.transaction_us as f64 / 1e6
        }),
        ("client_wait_seconds", "Time for which clients waited for a server connection", |t| {
            t.wait_us as f64 / 1e6
        }),
        ("client_parses", "Parse messages from clients", |t| t.parses as f64),
        ("server_parses", "Named statements prepared on servers", |t| t.server_parses as f64),
        ("binds", "Bind messages from clients", |t| t.binds as f64),
    ];
    // The exporter's own names have changed with its version 0.11.
    let classes = ["pgbouncer_stats", "pgbouncer_stats_totals"];
    for (class, (name, help, value)) in
        classes.into_iter().flat_map(|class| shown.map(|shown| (class, shown)))
    {
        let name = format!("{class}_{name}");
        let mut family = encoder.encode_descriptor(&name, help, None, MetricType::Counter)?;
        for (database, (totals, ..)) in &databases {
            let labels = [("database", *database)];
            ConstCounter::new(value(totals)).encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}
