//! Wakes the detector on the Raft leader while a coordinator, a lock session, an apply worker or DDL on this node makes
//! no progress.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::runtime::tick;
use synapsedb_cluster::transaction_service::BranchActivity;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::two_phase::Gid;

use crate::agent::{Agent, CALL_TIMEOUT};

const SERVICE: &str = "deadlock.wake";

/// The time between two checks, which read only the agent's memory.
const INTERVAL: Duration = Duration::from_millis(200);

/// Work in progress. It has stalled if two successive checks find it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Coordinator(Gid),
    /// This backend waits for the global DDL lock or a drain.
    Ddl(u32),
    /// This backend locks rows for a transaction of another node.
    LockSession(u32),
    /// An apply worker has received transactions of this origin beyond this position.
    Apply(NodeId, Lsn),
}

pub(crate) fn serve(agent: &Arc<Agent>) {
    agent.cluster().peers.serve_json(SERVICE, agent, async |agent, _, (): ()| {
        agent.stalled.notify_one();
        Ok(())
    });
}

/// Wakes the leader's detector whenever two successive checks find the same work in progress. Never returns.
pub(crate) async fn watch(agent: &Agent) {
    let mut previous = BTreeSet::new();
    loop {
        tick::rest(INTERVAL).await;
        let current = work_in_progress(agent);
        if !current.is_disjoint(&previous) {
            wake_leader(agent).await;
        }
        previous = current;
    }
}

fn work_in_progress(agent: &Agent) -> BTreeSet<Work> {
    let branches = agent.dependencies.transactions.branches().into_iter();
    let coordinators = branches
        .filter(|branch| matches!(branch.activity, BranchActivity::Coordinating { .. }))
        .map(|branch| Work::Coordinator(branch.gid));
    let workers = agent.dependencies.replication.busy_apply_workers().into_iter();
    let workers = workers.map(|(origin, applied)| Work::Apply(origin, applied));
    let ddl = (agent.dependencies.ddl_waits)().into_keys().map(Work::Ddl);
    let sessions = agent.dependencies.transactions.lock_sessions().into_iter();
    let sessions =
        sessions.filter(|session| session.is_running).map(|session| Work::LockSession(session.pid));
    coordinators.chain(workers).chain(ddl).chain(sessions).collect()
}

async fn wake_leader(agent: &Agent) {
    let ClusterHandles { peers, raft, .. } = agent.cluster();
    let Some(leader) = raft.leader() else { return };
    if leader == agent.node {
        agent.stalled.notify_one();
    } else if let Err(error) = peers.call_json::<()>(leader, SERVICE, &(), CALL_TIMEOUT).await {
        tracing::debug!(%leader, "could not wake the deadlock detector: {error:#}");
    }
}
