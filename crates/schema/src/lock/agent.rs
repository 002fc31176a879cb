//! The state that the loops of the DDL lock share.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use synapsedb_cluster::gossip::{Facts, MemberState};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::ddl_lock::{Gate, LEASE_MS, Progress};
use synapsedb_core::deadlock::{DdlBlocker, DdlWait};
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lease::Promises;
use synapsedb_core::version::VersionVector;
use synapsedb_replication as replication;
use tokio::sync::watch;

use super::config::Config;
use super::sessions::Sessions;

/// The limit of one call, or of one wait before the facts are collected again.
pub(super) const ATTEMPT: Duration = Duration::from_secs(1);
/// The pause before another attempt.
pub(super) const PAUSE: Duration = Duration::from_millis(50);
/// How long a node that sends heartbeats may fail to respond before it is treated as lost.
pub(super) const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);

/// A transaction that holds or awaits the DDL lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    /// Absent for a prepared transaction.
    pub(super) pid: Option<u32>,
    pub(super) xid: Option<i64>,
    /// The OIDs of the tables that it wants drained.
    pub(super) tables: Vec<u32>,
    /// The OIDs of the schemas that it wants drained.
    pub(super) schemas: Vec<u32>,
    /// Present while it waits for a drain.
    pub(super) ticket: Option<u32>,
}

/// The state that was last written to the server's gate.
#[derive(Debug)]
pub(super) struct StoredGate {
    /// The server's clock minus the lease clock. The estimate errs on the low side.
    pub(super) clock_offset_ms: Option<i64>,
    /// The time since which gossip has reported no majority.
    pub(super) minority_since_ms: Option<u64>,
}

pub(super) struct Agent {
    pub(super) node: NodeId,
    pub(super) config: Config,
    pub(super) cluster: ClusterHandles,
    pub(super) replication: replication::Handle,
    pub(super) sessions: Sessions,
    pub(super) started_ms: u64,
    /// The local requests. The list is kept current while the gate is not open or a table is
    /// drained, and is otherwise empty.
    pub(super) requests: watch::Sender<Vec<Request>>,
    pub(super) progress: watch::Sender<Progress>,
    /// The latest grant that this node has given away.
    pub(super) released: watch::Sender<Epoch>,
    pub(super) gate: watch::Sender<Gate>,
    /// Held while the gate is written, so that an earlier state never overwrites a later one.
    pub(super) stored_gate: tokio::sync::Mutex<StoredGate>,
    /// The time until which the server may regard its gate as open.
    pub(super) open_until_ms: Mutex<u64>,
    pub(super) promises: Mutex<Promises>,
    /// The blockers that keep this node from opening its gate.
    pub(super) lock_blockers: Mutex<BTreeSet<DdlBlocker>>,
    /// The blockers that each draining backend waits for, on each node.
    pub(super) drain_blockers: Mutex<BTreeMap<(u32, NodeId), BTreeSet<DdlBlocker>>>,
    pub(super) acquisitions: Counter,
    pub(super) drains: Counter,
}

impl Agent {
    pub(super) fn new(
        config: Config,
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        replication: &replication::Handle,
        metrics: &mut Registry,
    ) -> Self {
        let (acquisitions, drains) = (Counter::default(), Counter::default());
        metrics.register(
            "synapsedb_schema_lock_acquisitions",
            "Times that this node has obtained the global DDL lock",
            acquisitions.clone(),
        );
        metrics.register(
            "synapsedb_schema_drains",
            "Times that DDL on this node has drained the writes of the other nodes",
            drains.clone(),
        );
        // The previous agent may have opened the gate, and may have promised a lease to any member.
        let (started_ms, state, mut promises) =
            (lease_clock_ms(), cluster.raft.state(), Promises::default());
        let was_granted = cluster.raft.database().is_main() || state.ddl_lock.holder.is_some();
        let until_ms = if was_granted { replication.previous_stop_ms() + LEASE_MS } else { 0 };
        for (node, _) in state.present() {
            let _ = promises.make(state.ddl_lock.epoch, node, until_ms);
        }
        Self {
            node: cluster.identity.node,
            config,
            cluster: cluster.clone(),
            replication: replication.clone(),
            sessions: Sessions::new(postgres),
            started_ms,
            requests: watch::Sender::default(),
            progress: watch::Sender::default(),
            released: watch::Sender::default(),
            gate: watch::Sender::new(Gate::Closed),
            stored_gate: StoredGate { clock_offset_ms: None, minority_since_ms: None }.into(),
            open_until_ms: Mutex::new(until_ms),
            promises: Mutex::new(promises),
            lock_blockers: Mutex::default(),
            drain_blockers: Mutex::default(),
            acquisitions,
            drains,
        }
    }

    /// Whether the agent and the server of a member appear to be running.
    pub(super) fn is_running(&self, node: NodeId) -> bool {
        let is_starting = lease_clock_ms() < self.started_ms + LEASE_MS;
        self.cluster.gossip.view().members.get(&node).is_some_and(|member| {
            member.state != MemberState::Left
                && member.heartbeat_age_ms.map_or(is_starting, |age_ms| age_ms < LEASE_MS)
                && member.facts.as_ref().is_none_or(Facts::server_is_up)
        })
    }

    /// The active members other than this node.
    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.cluster.raft.state().active_nodes().filter(|node| *node != self.node).collect()
    }

    /// Positions that include all DDL that has committed on this node.
    pub(super) async fn ddl_positions(&self) -> Result<VersionVector> {
        self.replication.position_of(self.node, ATTEMPT).await?;
        let positions = self.replication.last_ddl().borrow().clone();
        Ok(self.of_members(&positions))
    }

    /// The entries of current members. The streams of removed members cannot be waited for.
    pub(super) fn of_members(&self, positions: &VersionVector) -> VersionVector {
        let state = self.cluster.raft.state();
        state.present().map(|(node, _)| (node, positions.get(node))).collect()
    }

    /// The local apply workers that have not reached `target`.
    pub(super) fn lagging_workers(&self, target: &VersionVector) -> BTreeSet<DdlBlocker> {
        let applied = self.replication.applied().visible();
        target
            .iter()
            .filter(|(origin, lsn)| *origin != self.node && applied.get(*origin) < *lsn)
            .map(|(origin, _)| DdlBlocker::Apply { node: self.node, origin })
            .collect()
    }

    /// Waits up to `limit` for the apply workers to reach `target`, and returns those that have not.
    pub(super) async fn apply(
        &self,
        target: &VersionVector,
        limit: Duration,
    ) -> BTreeSet<DdlBlocker> {
        let of_peers = target.iter().filter(|(origin, _)| *origin != self.node);
        self.replication.applied().expedite(of_peers);
        let mut applied = self.replication.applied().watch_visible();
        let reached = async {
            while !self.lagging_workers(target).is_empty() && applied.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(limit, reached).await;
        let lagging = self.lagging_workers(target);
        self.replication.background_ddl().apply_wait.record(!lagging.is_empty());
        lagging
    }

    pub(super) fn waits(&self) -> BTreeMap<u32, DdlWait> {
        let mut waits = BTreeMap::new();
        let gate = *self.gate.borrow();
        if matches!(gate, Gate::Closed | Gate::CatchingUp) {
            let wait = DdlWait { is_drain: false, blockers: self.lock_blockers.lock().clone() };
            let requests = self.requests.borrow();
            waits.extend(requests.iter().filter_map(|request| Some((request.pid?, wait.clone()))));
        }
        for ((pid, _), blockers) in self.drain_blockers.lock().iter() {
            let drain = DdlWait { is_drain: true, blockers: BTreeSet::new() };
            waits.entry(*pid).or_insert(drain).blockers.extend(blockers);
        }
        waits.retain(|_, wait| !wait.blockers.is_empty());
        waits
    }
}
