//! Terminates the sessions that the routers of other nodes have abandoned on this node's server.
//!
//! A server is not notified when a router's host or the link to that host fails, or when a router closes a connection
//! during a network partition. Until TCP detects the loss, such a session holds its locks and blocks writers and apply
//! workers. A short `tcp_user_timeout` would also end sessions that block nothing, and those of slow readers.
//!
//! **Runs on:** every node. **Invariant:** only sessions that a router has reported as its own are terminated.
//!
//! **Layers:** `report` ← `task`

mod report;
mod task;

use std::sync::Arc;

use synapsedb_cluster::component::Component;
use synapsedb_cluster::handles::ClusterHandles;

use crate::dependencies::Dependencies;
use crate::failover;
use task::Task;

/// Creates the component.
pub fn new(config: failover::Config, dependencies: Dependencies<'_>) -> Component<()> {
    let Dependencies { cluster, replication, failover, router, .. } = dependencies;
    let ClusterHandles { identity, peers, gossip, raft, .. } = cluster;
    let me = identity.node;
    let task = Arc::new(Task {
        config,
        me,
        peers: peers.clone(),
        gossip: gossip.clone(),
        raft: raft.clone(),
        replication: replication.clone(),
        failover: failover.clone(),
        routers: Default::default(),
    });
    peers.serve_json(report::SERVICE, &task, async |task, from, report| {
        task.hear(from, report);
        Ok(())
    });
    let (peers, backends) = (peers.clone(), router.backends().clone());
    Component::new(()).with_loop("abandoned sessions", async move {
        tokio::join!(report::run(&peers, &backends), task.probe(), task.run());
    })
}
