//! Tracks the servers that this router cannot connect to, so that they can be reported to the primary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use synapsedb_core::ids::NodeId;

/// How long all attempts must have failed before an outage is reported.
const LASTS: Duration = Duration::from_millis(500);
/// Failures older than this are ignored.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);

/// For each node, the first and the last of the attempts that have failed in a row.
#[derive(Default)]
pub(crate) struct Outages(Mutex<BTreeMap<NodeId, (Instant, Instant)>>);

impl Outages {
    pub(crate) fn failed(&self, node: NodeId) {
        let now = Instant::now();
        self.recent().entry(node).or_insert((now, now)).1 = now;
    }

    pub(crate) fn reached(&self, node: NodeId) {
        self.recent().remove(&node);
    }

    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.recent().get(&node).is_some_and(|(first, last)| *last - *first >= LASTS)
    }

    fn recent(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Instant, Instant)>> {
        let mut all = self.0.lock();
        all.retain(|_, (_, last)| last.elapsed() < REMEMBERED_FOR);
        all
    }
}
