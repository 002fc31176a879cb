//! The state of the component on one node: the scans of its catalogs, and the result of the latest comparison.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_core::drift::Inventory;
use synapsedb_core::ids::NodeId;
use synapsedb_replication as replication;
use tokio::runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use super::protocol::Report;

pub(super) struct Agent {
    pub(super) node: NodeId,
    pub(super) cluster: ClusterHandles,
    pub(super) postgres: postgres::Handle,
    pub(super) replication: replication::Handle,
    pub(super) runtime: runtime::Handle,
    /// Locked while this node coordinates a comparison.
    pub(super) coordinating: tokio::sync::Mutex<()>,
    /// Locked while the catalogs are read. The value is the earliest time for the next automatic comparison.
    pub(super) scanning: tokio::sync::Mutex<Instant>,
    /// The last scan for each coordinator, until its comparison ends.
    pub(super) scans: Mutex<BTreeMap<NodeId, Scan>>,
    /// The latest result for this node, and when it arrived.
    pub(super) latest: watch::Sender<Option<(Report, Instant)>>,
    pub(super) scan_count: Counter,
    differing: Gauge<u64, AtomicU64>,
}

/// The objects in this node's catalogs.
#[derive(Default)]
pub(super) struct Scan {
    pub(super) inventory: Inventory,
    /// The OIDs of each object's catalog and of the object.
    pub(super) addresses: BTreeMap<String, (u32, u32)>,
}

impl Agent {
    pub(super) fn new(
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        replication: &replication::Handle,
        registry: &mut Registry,
    ) -> Self {
        let (scan_count, differing) = (Counter::default(), Gauge::default());
        registry.register(
            "synapsedb_schema_scans",
            "Scans of this node's catalogs for comparisons of the schemas",
            scan_count.clone(),
        );
        registry.register(
            "synapsedb_schema_differing_objects",
            "Objects whose definition on this node differs from that of the majority",
            differing.clone(),
        );
        Self {
            node: cluster.identity.node,
            cluster: cluster.clone(),
            postgres: postgres.clone(),
            replication: replication.clone(),
            runtime: runtime::Handle::current(),
            coordinating: tokio::sync::Mutex::default(),
            scanning: tokio::sync::Mutex::new(Instant::now()),
            scans: Mutex::default(),
            latest: watch::Sender::default(),
            scan_count,
            differing,
        }
    }

    /// The active members, including this node.
    pub(super) fn members(&self) -> Vec<NodeId> {
        self.cluster.raft.state().active_nodes().collect()
    }

    /// Replaces the result for this node.
    pub(super) fn record(&self, report: Report) {
        let before = self.warning();
        self.differing.set(report.count);
        self.latest.send_replace(Some((report, Instant::now())));
        match self.warning() {
            unchanged if unchanged == before => {}
            Some(warning) => tracing::warn!("{warning}"),
            None => tracing::info!("the schema no longer differs from that of the other nodes"),
        }
    }

    /// The warning for `synapsedb status`, if this node deviates from the majority.
    pub(super) fn warning(&self) -> Option<String> {
        let latest = self.latest.borrow();
        let (report, _) = latest.as_ref().filter(|(report, _)| report.count > 0)?;
        let more = match report.count.saturating_sub(report.examples.len() as u64) {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Some(format!(
            "the schema differs from that of other nodes in {}{more}: see `synapsedb schema diff`",
            report.examples.join(", ")
        ))
    }
}
