//! Forwards a command to the current leader and returns its outcome.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{Command, Level, Outcome};
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::machine::Request;
use super::{Shared, node_id};

const PROPOSE: &str = "raft.propose";
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(25);
/// How long a committed proposal waits for this node to apply it too.
const LOCAL_WAIT: Duration = Duration::from_secs(1);

/// Why a proposal returned no outcome.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// No majority agreed in time.
    #[error(
        "no majority agreed within {timeout_ms} ms (raft.propose_timeout_ms): {reason}; the command may still be \
         committed later"
    )]
    Timeout {
        /// The limit that applied.
        timeout_ms: u64,
        /// Why the last attempt failed.
        reason: String,
    },
    /// A member could not read the command.
    #[error(
        "this command requires protocol level {} on all nodes, but the agent of node {node} is older or has not been \
         reached. Nothing was changed: upgrade that agent, start it, or remove the node (synapsedb node part {node})",
        level.0
    )]
    OlderMember {
        /// The member.
        node: NodeId,
        /// The protocol level that the command requires.
        level: Level,
    },
    /// Raft has stopped on this node.
    #[error("Raft has stopped on this node: {0}")]
    Stopped(String),
}

/// The result of one attempt, which the leader returns to the proposing node.
#[derive(Debug, Serialize, Deserialize)]
enum Attempt {
    /// The command is committed and applied at this index.
    Done { outcome: Outcome, index: u64 },
    /// This node is not the leader.
    NotLeader { leader: Option<u64> },
    /// The attempt failed on this node, and can be retried.
    Failed { reason: String },
    /// Raft has stopped here.
    Stopped { reason: String },
}

/// Has the cluster agree on the level that the command needs, and then on the command.
pub(super) async fn propose(
    shared: &Arc<Shared>,
    command: Command,
) -> Result<Outcome, ProposeError> {
    require_level(shared, command.level()).await?;
    commit(shared, command).await
}

/// Raises the cluster's level if it is lower. This is done only when a command needs the level, since there is no way
/// back to an older version from then on.
pub(super) async fn require_level(shared: &Arc<Shared>, level: Level) -> Result<(), ProposeError> {
    let state = shared.state.borrow().clone();
    if level > state.level {
        let mut others =
            state.present().map(|(node, _)| node).filter(|node| *node != shared.identity.node);
        if let Some(node) = others.find(|node| shared.peers.level_of(*node) < Some(level)) {
            return Err(ProposeError::OlderMember { node, level });
        }
        commit(shared, Command::RaiseLevel { level }).await?;
    }
    Ok(())
}

/// Retries until the outcome is known or the timeout expires.
async fn commit(shared: &Arc<Shared>, command: Command) -> Result<Outcome, ProposeError> {
    let timeout_ms = shared.config.propose_timeout_ms;
    let deadline = Instant::now() + Duration::from_millis(timeout_ms);
    let request = Request { id: Uuid::new_v4(), command };
    let mut reason = "there is no leader".to_owned();
    let mut hint = None;
    while Instant::now() < deadline {
        let running = shared.raft.metrics().borrow().running_state.clone();
        running.map_err(|error| ProposeError::Stopped(error.to_string()))?;
        let leader = hint.take().or_else(|| shared.leader());
        let attempt = match leader {
            None => Attempt::NotLeader { leader: None },
            Some(leader) => tokio::select! {
                biased;
                attempt = attempt(shared, leader, &request) => attempt,
                () = await_other_leader(shared) => Attempt::NotLeader { leader: None },
                () = tokio::time::sleep_until(deadline) => {
                    Attempt::Failed { reason: format!("node {leader} did not respond in time") }
                }
            },
        };
        match attempt {
            Attempt::Done { outcome, index } => {
                await_applied(shared, index, deadline).await;
                return Ok(outcome);
            }
            Attempt::NotLeader { leader: Some(other) } if leader != node_id(other) => {
                // Follow the leader hint without a pause, but only if it names a different node.
                hint = node_id(other);
                reason = format!("redirected to node {other} as the leader");
                if hint != Some(shared.identity.node) || shared.leads() {
                    tokio::task::yield_now().await;
                    continue;
                }
                hint = None;
            }
            Attempt::NotLeader { .. } => reason = "there is no leader".to_owned(),
            Attempt::Failed { reason: failed } => reason = failed,
            Attempt::Stopped { reason } if leader == Some(shared.identity.node) => {
                return Err(ProposeError::Stopped(reason));
            }
            Attempt::Stopped { reason: stopped } => reason = stopped,
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(ProposeError::Timeout { timeout_ms, reason })
}

/// Returns when this node's leader has changed or is lost.
async fn await_other_leader(shared: &Shared) {
    let current = || {
        let leader = shared.raft.metrics().borrow().current_leader;
        leader.filter(|_| !shared.has_lost_leader())
    };
    let before = current();
    while current() == before {
        tokio::time::sleep(PAUSE).await;
    }
}

/// How long the leader waits for a commit. A shorter limit would only add copies of the entry to a slow log.
fn attempt_timeout(shared: &Shared) -> Duration {
    Duration::from_millis(shared.config.propose_timeout_ms / 2 + shared.timing().commit_delay_ms())
}

async fn attempt(shared: &Arc<Shared>, leader: NodeId, request: &Request) -> Attempt {
    if leader == shared.identity.node {
        return write(shared, request.clone()).await;
    }
    let answer = async {
        let body = serde_json::to_vec(request).map_err(|error| error.to_string())?;
        // The leader responds within its own attempt timeout; add a margin for the network.
        let limit = attempt_timeout(shared) + Duration::from_millis(shared.config.election_max_ms);
        let call = shared.peers.call_within(leader, PROPOSE, Bytes::from(body), limit);
        let answer = call.await.map_err(|error| error.to_string())?;
        serde_json::from_slice(&answer).map_err(|error| error.to_string())
    };
    answer.await.unwrap_or_else(|reason| Attempt::Failed { reason })
}

/// Writes the request if this node is the leader.
async fn write(shared: &Arc<Shared>, request: Request) -> Attempt {
    if !shared.leads() {
        let leader = shared.leader().map(|leader| u64::from(leader.get()));
        return Attempt::NotLeader { leader };
    }
    match timeout(attempt_timeout(shared), shared.raft.client_write(request)).await {
        Ok(Ok(written)) => Attempt::Done { outcome: written.data, index: written.log_id.index },
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
            Attempt::NotLeader { leader: forward.leader_id }
        }
        Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error)))) => {
            Attempt::Failed { reason: error.to_string() }
        }
        Ok(Err(RaftError::Fatal(error))) => Attempt::Stopped { reason: error.to_string() },
        Err(_) => Attempt::Failed { reason: "the leader is waiting for a majority".to_owned() },
    }
}

/// Waits until the proposer's own state includes the committed command.
async fn await_applied(shared: &Shared, index: u64, deadline: Instant) {
    let mut applied = shared.applied.clone();
    let until = deadline.min(
        Instant::now() + LOCAL_WAIT + Duration::from_millis(shared.timing().commit_delay_ms()),
    );
    let reached = applied.wait_for(|applied| *applied >= Some(index));
    // This node may be lagging or stopping, but the outcome is known anyway.
    let _ = timeout_at(until, reached).await;
}

/// Serves the proposals of the other members while this node is the leader.
pub(super) fn serve(shared: &Arc<Shared>) {
    let peers = shared.peers.clone();
    let shared = Arc::downgrade(shared);
    peers.serve(PROPOSE, move |_, body| {
        let shared = shared.upgrade();
        Box::pin(async move {
            let shared = shared.ok_or("Raft has stopped")?;
            let request = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
            let answer = serde_json::to_vec(&write(&shared, request).await);
            answer.map(Bytes::from).map_err(|error| error.to_string())
        })
    });
}
