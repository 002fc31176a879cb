//! The backends that the deadlock detector is about to cancel, whose clients must receive 40P01 instead of 57014.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;

/// How long after its announcement a cancellation is attributed to the detector.
const EXPECTED_FOR: Duration = Duration::from_secs(5);

/// The announced victims, by node and process ID, with the time of the announcement and the error's detail.
#[derive(Default)]
pub(crate) struct DeadlockVictims(Mutex<HashMap<(NodeId, u32), (Instant, String)>>);

impl DeadlockVictims {
    pub(crate) fn expect(&self, node: NodeId, pid: u32, detail: String) {
        let mut victims = self.0.lock();
        victims.retain(|_, (since, _)| since.elapsed() < EXPECTED_FOR);
        victims.insert((node, pid), (Instant::now(), detail));
    }

    pub(crate) fn withdraw(&self, node: NodeId, pid: u32) {
        self.0.lock().remove(&(node, pid));
    }

    /// The detail for a backend that has just been canceled, if it is a victim.
    pub(crate) fn take(&self, node: NodeId, pid: u32) -> Option<String> {
        let (since, detail) = self.0.lock().remove(&(node, pid))?;
        (since.elapsed() < EXPECTED_FOR).then_some(detail)
    }
}
