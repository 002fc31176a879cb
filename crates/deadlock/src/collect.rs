//! Reports this node's waits, and collects the reports of all nodes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::transaction_service::{BranchActivity, BranchReport};
use synapsedb_core::deadlock::{
    Backend, BackendKind, BackendWait, BranchState, Graph, LockWait, Report,
};
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::{Gid, Status};

use crate::agent::Agent;

const SERVICE: &str = "deadlock.report";

/// The waits of the cluster.
pub(crate) struct Collection {
    pub(crate) graph: Graph,
    /// The nodes whose waits are missing.
    pub(crate) unreachable: Vec<NodeId>,
}

pub(crate) fn serve(agent: &Arc<Agent>) {
    agent.cluster().peers.serve_json(SERVICE, agent, async |agent, _, (): ()| {
        report(&agent).await.map_err(|error| format!("{error:#}"))
    });
}

/// Merges the reports of the nodes that respond within `timeout`.
pub(crate) async fn collect(agent: &Agent, timeout: Duration) -> Collection {
    let (reports, unreachable) = agent.call_all(SERVICE, &(), timeout, report(agent)).await;
    Collection { graph: Graph::merge(&reports), unreachable }
}

async fn report(agent: &Agent) -> Result<Report> {
    let replication = &agent.dependencies.replication;
    let (mut backends, lock_sessions) =
        (backends(agent).await?, agent.dependencies.transactions.lock_sessions());
    for backend in &mut backends {
        if lock_sessions.iter().any(|session| session.pid == backend.pid) {
            backend.kind = BackendKind::Client;
            "(row locks for a transaction on another node)".clone_into(&mut backend.statement);
        }
    }
    let branches = agent.dependencies.transactions.branches().into_iter();
    Ok(Report {
        backends,
        branches: branches.filter_map(|branch| branch_state(agent, branch)).collect(),
        stream_waits: replication.stream_waits(),
        commit_quorum: replication.commit_quorum(),
        lock_sessions,
    })
}

async fn backends(agent: &Agent) -> Result<Vec<Backend>> {
    let client = agent.dependencies.replication.shared_sql().await?;
    let mut backends = Vec::new();
    let mut ddl_waits = (agent.dependencies.ddl_waits)();
    let ddl_pids: Vec<u32> = ddl_waits.keys().copied().collect();
    for row in client.query_again(include_str!("sql/backends.sql"), &[&ddl_pids]).await? {
        let time = |column: &str| row.get::<_, Option<i64>>(column).map(Timestamp::from_unix_us);
        let origin = row.get::<_, Option<&str>>("apply_origin").and_then(|text| text.parse().ok());
        let kind = match origin {
            Some(origin) => BackendKind::Apply(origin),
            None if row.get("is_client") => BackendKind::Client,
            None => BackendKind::Internal,
        };
        let wait = match time("wait_start_us") {
            Some(since) => Some(BackendWait::Lock(LockWait {
                since,
                lock: row.get("lock"),
                is_row_queue: row.get("is_row_queue"),
                pids: row.get("pids"),
                gids: row.get("gids"),
            })),
            None if row.get("is_committing") => Some(BackendWait::Peers),
            None => time("sleeping_since_us")
                .zip(ddl_waits.remove(&row.get("pid")))
                .map(|(since, wait)| BackendWait::Ddl(since, wait)),
        };
        backends.push(Backend {
            pid: row.get("pid"),
            kind,
            role: client.lossy_text(row.get("role")),
            statement: client.lossy_text(row.get("statement")),
            transaction_start: time("transaction_start_us"),
            wait,
        });
    }
    Ok(backends)
}

/// Converts a branch's report to its state. Returns `None` if the branch waits for nothing on this node.
fn branch_state(agent: &Agent, branch: BranchReport) -> Option<(Gid, BranchState)> {
    let decisions = agent.cluster().raft.decisions();
    let is_committed = matches!(decisions.borrow().status(&branch.gid), Status::Committed(_));
    let state = match branch.activity {
        BranchActivity::Coordinating { pid, participants, accepted, refused } => {
            BranchState::Coordinating { pid, participants, accepted, refused }
        }
        BranchActivity::CatchingUp { origin } => BranchState::CatchingUp(origin),
        BranchActivity::Voting { pid } => BranchState::Voting(pid?),
        BranchActivity::Prepared if is_committed => BranchState::Committed,
        BranchActivity::Prepared | BranchActivity::Finishing => return None,
    };
    Some((branch.gid, state))
}
