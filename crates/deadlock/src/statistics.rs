//! The detector's counters, which are also its metrics: `synapsedb_deadlock_*`.

use std::time::SystemTime;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// Statistics on this agent's work as the Raft leader since it started.
#[derive(Default)]
pub(crate) struct Statistics {
    pub(crate) collections: Counter,
    pub(crate) victims: Counter,
    pub(crate) last_victim: Mutex<Option<SystemTime>>,
}

impl Statistics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let statistics = Self::default();
        registry.register(
            "synapsedb_deadlock_collections",
            "Wait-for graphs that this node has collected to search for deadlocks",
            statistics.collections.clone(),
        );
        registry.register(
            "synapsedb_deadlock_victims",
            "Transactions that this node has aborted to resolve a global deadlock",
            statistics.victims.clone(),
        );
        statistics
    }

    pub(crate) fn count_victim(&self) {
        *self.last_victim.lock() = Some(SystemTime::now());
        self.victims.inc();
    }
}
