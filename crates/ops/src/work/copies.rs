//! The copies that other nodes are taking of this node. A join that waits for its turn cannot observe another host, so
//! the copying process reports to its source.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use synapsedb_cluster::peers;
use synapsedb_cluster::runtime::wait::REPORT_INTERVAL;
use synapsedb_core::ids::NodeId;
use synapsedb_core::stall::Work;

use crate::remote_seed::ACTIVITY;

/// A copy is no longer listed after this many missing reports.
const MISSED_REPORTS_MAX: u32 = 6;

/// The latest report of each copying node.
#[derive(Default)]
pub(super) struct Copies {
    reports: Mutex<BTreeMap<NodeId, Report>>,
}

struct Report {
    /// Every report is progress, because the copying process exits if its own work stalls.
    count: u64,
    activity: String,
    received: Instant,
}

impl Copies {
    pub(super) fn serve(peers: &peers::Handle) -> Arc<Self> {
        let copies = Arc::new(Self::default());
        peers.serve_json(ACTIVITY, &copies, |copies, node, activity: String| async move {
            let mut reports = copies.reports.lock();
            let count = reports.get(&node).map_or(0, |report| report.count) + 1;
            reports.insert(node, Report { count, activity, received: Instant::now() });
            Ok(())
        });
        copies
    }

    /// The work of the nodes that have reported recently.
    pub(super) fn observe(&self) -> BTreeMap<NodeId, Work> {
        let mut copies = BTreeMap::<NodeId, Work>::new();
        for (node, report) in self.reports.lock().iter() {
            if report.received.elapsed() < MISSED_REPORTS_MAX * REPORT_INTERVAL {
                copies.entry(*node).or_default().add("copy", report.count, report.activity.clone());
            }
        }
        copies
    }
}
