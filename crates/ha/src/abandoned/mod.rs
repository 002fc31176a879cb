//! Ends the sessions that the routers of other nodes have abandoned on this node's server.
//!
//! A server does not hear that a router's host is lost, nor that a router closes a connection during a cut. Until TCP
//! finds out, such a session keeps its locks, and writers and lanes wait for them.
//!
//! **Runs on:** every node. **Invariant:** only sessions that a router has named as its own are ended.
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

/// Makes the component.
pub fn new(config: failover::Config, dependencies: Dependencies<'_>) -> Component<()> {
    let Dependencies { cluster, replication, failover, router } = dependencies;
    let ClusterHandles { identity, peers, gossip, raft, .. } = cluster;
    let me = identity.node;
    let task = Arc::new(Task {
        config,
        me,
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
    Component::new(()).runs("abandoned sessions", async move |stop| {
        let both = async { tokio::join!(report::run(&peers, &backends), task.run()) };
        stop.run_until_cancelled(both).await;
        Ok(())
    })
}
