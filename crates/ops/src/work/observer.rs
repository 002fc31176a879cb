//! Collects the counters of recovery, decoding and apply.

use std::sync::Arc;

use parking_lot::Mutex;
use synapsedb_cluster::postgres::progress::ServerMonitor;
use synapsedb_core::ids::NodeId;
use synapsedb_core::stall::Work;
use synapsedb_replication::{backlog, databases};

use super::copies::Copies;

pub(super) struct Observer {
    pub(super) node: NodeId,
    pub(super) server: Mutex<ServerMonitor>,
    pub(super) replication: synapsedb_replication::Handle,
    pub(super) databases: databases::Handle,
    pub(super) copies: Arc<Copies>,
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
