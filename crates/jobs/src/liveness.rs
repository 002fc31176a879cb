//! Decides from gossip which nodes are running and which are lost.

use std::collections::BTreeMap;
use std::time::Duration;

use synapsedb_cluster::gossip::{Facts, View};
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::Availability;
use tokio::time::Instant;

/// A node gets no steps if its last heartbeat is older than this.
const HEARTBEAT_AGE_MS_MAX: u64 = 2_000;
/// A node loses its steps after it has not been running for this long. A restart of its agent takes less.
const LOST_AFTER: Duration = Duration::from_secs(10);

/// Tracks for how long nodes have not been running.
#[derive(Default)]
pub struct Liveness {
    down_since: BTreeMap<NodeId, Instant>,
}

impl Liveness {
    /// Classifies the nodes. It must be called regularly to notice that a server stays down.
    pub fn observe(&mut self, view: &View) -> Availability {
        let mut nodes = Availability::default();
        let age_ms_max = view.age_limit_ms(HEARTBEAT_AGE_MS_MAX);
        for (&node, seen) in &view.members {
            let is_recent = seen.heartbeat_age_ms.is_some_and(|age| age <= age_ms_max);
            if is_recent && seen.facts.as_ref().is_some_and(Facts::server_is_up) {
                self.down_since.remove(&node);
                nodes.running.insert(node);
                continue;
            }
            let silence = Duration::from_millis(seen.heartbeat_age_ms.unwrap_or(seen.since_ms));
            let observed = self.down_since.entry(node).or_insert_with(Instant::now).elapsed();
            if observed.max(silence) >= LOST_AFTER {
                nodes.lost.insert(node);
            }
        }
        nodes
    }
}
