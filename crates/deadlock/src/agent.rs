//! The state that the parts of the detector share, and their calls to all agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::{join, join_all};
use serde::Serialize;
use serde::de::DeserializeOwned;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::transaction_service::TransactionService;
use synapsedb_core::deadlock::DdlWait;
use synapsedb_core::ids::NodeId;
use synapsedb_replication as replication;
use tokio::sync::Notify;

use crate::statistics::Statistics;

/// How long the detector waits for one agent. A detection makes three calls in sequence.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The detector's dependencies on other components.
pub struct Dependencies {
    /// Peer connections, gossip and Raft.
    pub cluster: ClusterHandles,
    /// Replication on this node.
    pub replication: replication::Handle,
    /// Returns the local backends that wait for the global DDL lock or a drain, by process ID.
    pub ddl_waits: Box<dyn Fn() -> BTreeMap<u32, DdlWait> + Send + Sync>,
    /// The two-phase commit coordinator of this node.
    pub transactions: Arc<dyn TransactionService>,
    /// Makes this node's router report the next cancellation of a backend (node, process ID) as a deadlock with the
    /// given DETAIL. `None` withdraws that announcement.
    pub expect_deadlock: Box<dyn Fn(NodeId, u32, Option<String>) + Send + Sync>,
}

/// The detector's state on one node.
pub(crate) struct Agent {
    pub(crate) node: NodeId,
    pub(crate) dependencies: Dependencies,
    pub(crate) statistics: Statistics,
    /// Notified on the Raft leader while something waits on any node.
    pub(crate) stalled: Notify,
}

impl Agent {
    pub(crate) fn new(dependencies: Dependencies, statistics: Statistics) -> Self {
        let node = dependencies.cluster.identity.node;
        Self { node, dependencies, statistics, stalled: Notify::new() }
    }

    pub(crate) fn cluster(&self) -> &ClusterHandles {
        &self.dependencies.cluster
    }

    /// Calls a service on all other agents, while `local` produces this agent's response. Returns the responses, and
    /// the nodes that gave none within `timeout`. A node that is known to be down is not called.
    pub(crate) async fn call_all<A: DeserializeOwned>(
        &self,
        service: &'static str,
        request: &impl Serialize,
        timeout: Duration,
        local: impl Future<Output = Result<A>>,
    ) -> (BTreeMap<NodeId, A>, Vec<NodeId>) {
        let ClusterHandles { peers, gossip, .. } = self.cluster();
        let view = gossip.view();
        let (running, mut unreachable): (Vec<_>, Vec<_>) =
            peers.others().into_iter().partition(|node| view.may_be_running(*node));
        let mut calls = Vec::new();
        for node in &running {
            calls.push(peers.call_json::<A>(*node, service, request, timeout));
        }
        let (own, others) = join(tokio::time::timeout(timeout, local), join_all(calls)).await;
        let own = own.context("timed out").and_then(|response| response);
        let mut responses = BTreeMap::new();
        for (node, response) in running.into_iter().zip(others).chain([(self.node, own)]) {
            match response {
                Ok(response) => _ = responses.insert(node, response),
                Err(error) => {
                    tracing::debug!(%node, "could not call {service}: {error:#}");
                    unreachable.push(node);
                }
            }
        }
        unreachable.sort_unstable();
        (responses, unreachable)
    }
}
