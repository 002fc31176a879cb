//! The router's side of a commit: calls the origin's coordinator, and turns to the decision log if the origin is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use synapsedb_cluster::lock_service::RemoteLocks;
use synapsedb_cluster::raft::ProposeError;
use synapsedb_cluster::transaction_service::{
    BranchReport, CommitFailure, CommitRequest, TransactionService,
};
use synapsedb_core::deadlock::LockSession;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{self, Level};
use synapsedb_core::two_phase::{Command, DecisionLog, Gid, Status};
use tokio::time::timeout;

use super::protocol::{ANNOUNCE, CALL_TIMEOUT, COMMIT, CommitCall, CommitProgress, POLL};
use super::remote_locks::Locks;
use super::{TwoPhase, coordinator, failure, lock_sessions, recovery};

/// How long an announcement to another node is relied on. It is well below the decoder's idle timeout.
const ANNOUNCEMENT_VALID: Duration = Duration::from_secs(5);
/// How long a client waits for the decision on a transaction whose coordinator is lost, and then for its visibility.
const RESOLUTION_TIMEOUT: Duration = Duration::from_secs(10);

/// When each other node last accepted an announcement.
#[derive(Default)]
pub(super) struct Announcements(Mutex<BTreeMap<NodeId, Instant>>);

/// The implementation of [`TransactionService`].
pub struct Service(pub Arc<TwoPhase>);

impl TransactionService for Service {
    fn announce(&self, origin: NodeId) -> BoxFuture<'_, Result<(), CommitFailure>> {
        let announced = self.0.announced.0.lock().get(&origin).copied();
        if announced.is_some_and(|at| at.elapsed() < ANNOUNCEMENT_VALID)
            || is_ready_here(&self.0, origin)
        {
            return Box::pin(std::future::ready(Ok(())));
        }
        let task = self.0.spawn(announce(self.0.clone(), origin));
        let stopping = move || Err(failure::unavailable(origin, "the agent is stopping"));
        Box::pin(async move { task.await.ok().flatten().unwrap_or_else(stopping) })
    }

    fn commit(&self, request: CommitRequest) -> BoxFuture<'_, Result<NodeId, CommitFailure>> {
        let (gid, started) = (request.gid.clone(), Instant::now());
        let task = self.0.spawn(commit(self.0.clone(), request));
        Box::pin(async move {
            let result = task.await.ok().flatten().unwrap_or_else(|| Err(failure::unknown(&gid)));
            match result {
                Ok(_) => self.0.commit_seconds.observe(started.elapsed().as_secs_f64()),
                // The origin's decoder may have stopped.
                Err(_) => drop(self.0.announced.0.lock().remove(&gid.origin())),
            }
            result
        })
    }

    fn abort(&self, gid: &Gid) {
        self.0.recent.node.raft.propose_decision(Command::Abort { gid: gid.clone() }.into());
    }

    fn abort_with(&self, gid: &Gid, failure: CommitFailure) {
        self.0.attempts.interrupt(gid, failure);
        self.abort(gid);
    }

    fn branches(&self) -> Vec<BranchReport> {
        let mut reports = self.0.recent.branches.reports();
        for report in &mut reports {
            if let Some(coordinating) = self.0.attempts.activity(&report.gid) {
                report.activity = coordinating;
            }
        }
        reports
    }

    fn remote_locks(&self, id: String, node: NodeId, pid: u32) -> Box<dyn RemoteLocks> {
        Box::new(Locks::new(self.0.clone(), id, (node, pid)))
    }

    fn lock_sessions(&self) -> Vec<LockSession> {
        self.0.locks.report()
    }

    fn abort_lock_wait(&self, pid: u32, detail: String) -> bool {
        lock_sessions::abort_wait(&self.0, pid, detail)
    }
}

/// Responds to the routers of other nodes.
pub(super) fn serve(two_phase: &Arc<TwoPhase>) {
    let peers = &two_phase.recent.node.peers;
    peers.serve_json(ANNOUNCE, two_phase, |owner, _, ()| async move { Ok(accept(&owner).await) });
    peers.serve_json(COMMIT, two_phase, |owner, _, call| async move {
        Ok(coordinator::call(&owner, call).await)
    });
}

async fn announce(two_phase: Arc<TwoPhase>, origin: NodeId) -> Result<(), CommitFailure> {
    let node = &two_phase.recent.node;
    if node.raft.state().level < Level::TERMS {
        match node.raft.propose(state::Command::RaiseLevel { level: Level::TERMS }).await {
            Ok(_) => {}
            Err(ProposeError::OlderMember { node, .. }) => {
                let detail = format!(
                    "The agent of node {node} runs an older release, or has not been reached."
                );
                let hint = "Upgrade the agents of all nodes first, or use SET synapsedb.commit_scope = 'local'.";
                return Err(failure::not_enabled(detail, hint));
            }
            Err(error) => return Err(failure::unavailable(node.identity.node, error)),
        }
    }
    if origin == node.identity.node {
        return accept(&two_phase).await;
    }
    let (sent, limit) = (Instant::now(), two_phase.vote_timeout() + CALL_TIMEOUT);
    let accepted: Result<Result<(), CommitFailure>> =
        node.peers.call_json(origin, ANNOUNCE, &(), limit).await;
    accepted.map_err(|error| failure::unavailable(origin, format_args!("{error:#}")))??;
    two_phase.announced.0.lock().insert(origin, sent);
    Ok(())
}

/// Whether this node is the origin and can accept an announcement without waiting, which saves a change of threads.
fn is_ready_here(two_phase: &TwoPhase, origin: NodeId) -> bool {
    let node = &two_phase.recent.node;
    origin == node.identity.node
        && node.raft.state().level >= Level::TERMS
        && get_ready(two_phase).now_or_never() == Some(Ok(()))
}

async fn accept(two_phase: &TwoPhase) -> Result<(), CommitFailure> {
    timeout(two_phase.vote_timeout(), get_ready(two_phase)).await.unwrap_or_else(|_| {
        let here = two_phase.recent.node.identity.node;
        Err(failure::unavailable(here, "it has not caught up with the cluster since its start"))
    })
}

/// Gets this node ready to coordinate. Cancel safe.
async fn get_ready(two_phase: &TwoPhase) -> Result<(), CommitFailure> {
    let (recovered, here) = (
        two_phase.recovery.await_ready(&two_phase.recent).await,
        two_phase.recent.node.identity.node,
    );
    recovered.map_err(|error| failure::unavailable(here, format_args!("{error:#}")))?;
    two_phase.decoder.start().await
}

async fn commit(two_phase: Arc<TwoPhase>, request: CommitRequest) -> Result<NodeId, CommitFailure> {
    let (gid, node) = (request.gid.clone(), &two_phase.recent.node);
    let mut call = CommitCall::Start(request);
    loop {
        let progress = match gid.origin() {
            origin if origin == node.identity.node => coordinator::call(&two_phase, call).await,
            origin => node
                .peers
                .call_json(origin, COMMIT, &call, CALL_TIMEOUT)
                .await
                .unwrap_or(CommitProgress::Unknown),
        };
        match progress {
            CommitProgress::Pending => call = CommitCall::Poll(gid.clone()),
            CommitProgress::Committed => return Ok(gid.origin()),
            CommitProgress::Aborted(failure) => return Err(failure),
            CommitProgress::Unknown => return resolve(&two_phase, &gid).await,
        }
    }
}

/// Aborts a transaction unless it has been decided, and reports the decision.
async fn resolve(two_phase: &TwoPhase, gid: &Gid) -> Result<NodeId, CommitFailure> {
    let (node, started) = (&two_phase.recent.node, Instant::now());
    let mut decisions = node.raft.decisions();
    let is_decided = |log: &DecisionLog| log.status(gid) != Status::Undecided;
    while !is_decided(&decisions.borrow()) && started.elapsed() < RESOLUTION_TIMEOUT {
        node.raft.propose_decision(Command::Abort { gid: gid.clone() }.into());
        drop(timeout(POLL, decisions.wait_for(is_decided)).await);
    }
    match decisions.borrow().status(gid) {
        Status::Committed(_) => {}
        Status::Aborted => {
            return Err(failure::unavailable(
                gid.origin(),
                "it failed, or lost its majority, during the commit",
            ));
        }
        Status::Undecided | Status::Expired => return Err(failure::unknown(gid)),
    }
    let visible = recovery::await_committed(&two_phase.recent, vec![gid.clone()]);
    Ok(timeout(RESOLUTION_TIMEOUT, visible).await.map_or(gid.origin(), |()| node.identity.node))
}
