//! Which servers this agent's router gets no connection to, for the primary to hear of it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;

/// For so long all attempts must have failed.
const LASTS: Duration = Duration::from_millis(500);
/// A failure that is older says nothing any more.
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
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (_, last)| last.elapsed() < REMEMBERED_FOR);
        all
    }
}
