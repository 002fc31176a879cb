//! Collects the counters of recovery, decoding and apply.

use parking_lot::Mutex;
use synapsedb_cluster::postgres::progress::ServerMonitor;
use synapsedb_core::stall::Work;
use synapsedb_replication::{backlog, databases};

pub(super) struct Observer {
    pub(super) server: Mutex<ServerMonitor>,
    pub(super) replication: synapsedb_replication::Handle,
    pub(super) databases: databases::Handle,
}

impl Observer {
    pub(super) async fn observe(&self) -> Work {
        let mut work = self.server.lock().observe();
        let backlog = backlog::observe(&self.replication, &self.databases).await;
        work.counters.extend(backlog.counters);
        work.activities.extend(backlog.activities);
        work
    }
}
