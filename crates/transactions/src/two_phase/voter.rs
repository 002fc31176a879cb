//! Votes on the global transactions of other nodes: catches up with the writer, then validates and prepares them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use synapsedb_cluster::transaction_service::{BranchActivity, CommitFailure};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::global::branches::VoteControl;
use synapsedb_replica::global::server;
use synapsedb_replica::this_node::ThisNode;
use tokio::time::{sleep, timeout};

use super::change_set::Reassembly;
use super::protocol::{Ballot, CALL_TIMEOUT, CHANGES, POLL, RETRY_PAUSE, VOTE, VoteRequest};
use super::vote_sessions::PooledSession;
use super::{TwoPhase, failure};
use crate::replay::VoteError;

/// How long a canceled vote may still run without progress. Interrupting it costs its session with all its plans, and a
/// vote that is merely late saves the apply worker its work.
const CANCEL_GRACE: Duration = Duration::from_millis(20);
/// The maximum number of grace periods for a canceled vote that keeps making progress.
const CANCEL_PERIODS_MAX: usize = 10;

/// Responds to vote requests.
pub(super) fn serve(two_phase: &Arc<TwoPhase>) {
    let owner = two_phase.clone();
    two_phase.recent.node.peers.serve(VOTE, move |_, body| {
        let owner = owner.clone();
        Box::pin(async move {
            let (request, start) = VoteRequest::decode(&body).map_err(|error| error.to_string())?;
            let ballot = respond(&owner, request, start).await;
            serde_json::to_vec(&ballot).map(Bytes::from).map_err(|error| error.to_string())
        })
    });
}

async fn respond(two_phase: &Arc<TwoPhase>, request: VoteRequest, start: Bytes) -> Ballot {
    let (is_new, control, mut state) = two_phase.recent.branches.request_vote(&request.gid);
    if is_new {
        let (owner, control) = (two_phase.clone(), control.clone());
        two_phase.spawn(async move {
            owner.recent.branches.read_leases.await_end().await;
            let vote = Vote { two_phase: &owner, request: &request, control, session: None };
            match vote.run(start).await {
                Ok(()) => drop(owner.recent.branches.prepared(&request.gid)),
                Err(failure) => owner.recent.branches.refused(&request.gid, failure),
            }
        });
    }
    let Ok(voted) = timeout(POLL, state.wait_for(|state| state.vote.is_some())).await else {
        return Ballot::Pending(control.progress());
    };
    match voted.ok().and_then(|state| state.vote.clone()) {
        Some(Ok(())) => Ballot::Yes,
        Some(Err(failure)) => Ballot::No(failure),
        // The transaction was decided without this vote.
        None => Ballot::No(failure::aborted()),
    }
}

/// Fails if the message describes a table in which this node has a gap, because its vote could then be wrong.
fn check_complete(node: &ThisNode, message: &[u8]) -> Result<()> {
    if message.first() == Some(&b'R')
        && let Some(cause) = node.gaps.cause()
        && let Message::Relation(relation) = pgoutput::decode(message)?
    {
        ensure!(
            !node.gaps.concerns(&(relation.schema, relation.name)),
            "it is incomplete: {cause}"
        );
    }
    Ok(())
}

/// One vote.
struct Vote<'a> {
    two_phase: &'a TwoPhase,
    request: &'a VoteRequest,
    control: VoteControl,
    session: Option<PooledSession<'a>>,
}

impl Vote<'_> {
    /// Returns when the transaction is prepared, or is certainly not.
    async fn run(mut self, start: Bytes) -> Result<(), CommitFailure> {
        let (control, gid) = (self.control.clone(), &self.request.gid);
        let validated = tokio::select! {
            validated = self.validate(start) => Some(validated),
            () = interrupted(&control) => None,
        };
        let (here, recent) = (self.here(), &self.two_phase.recent);
        let failure = match &validated {
            Some(Ok(())) => None,
            Some(Err(VoteError::Conflict(detail))) => {
                Some(failure::conflict(format_args!("Node {here}: {detail}")))
            }
            Some(Err(VoteError::Unsupported(detail))) => {
                Some(failure::unsupported(format_args!("Node {here}: {detail}")))
            }
            Some(Err(VoteError::Violation(failure))) => Some(failure.clone()),
            Some(Err(VoteError::Failed(error))) => {
                Some(failure::unavailable(here, format_args!("{error:#}")))
            }
            None => Some(self.timed_out()),
        };
        let Some(mut session) = self.session.take() else {
            return Err(failure.unwrap_or_else(failure::aborted));
        };
        if let Some(failure) = failure {
            match validated.is_some() && session.roll_back().await.is_ok() {
                true => session.release(),
                false => session.terminate(recent).await,
            }
            return Err(failure);
        }
        let Err(error) = session.prepare(gid).await else {
            session.release();
            return Ok(());
        };
        // The PREPARE may have taken effect although its response was lost.
        session.terminate(recent).await;
        loop {
            match server::is_prepared(&recent.node, gid).await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(failure::unavailable(here, format_args!("{error:#}"))),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    fn here(&self) -> NodeId {
        self.two_phase.recent.node.identity.node
    }

    fn set_activity(&self, activity: BranchActivity) -> Option<BranchActivity> {
        self.two_phase.recent.branches.set_activity(&self.request.gid, activity)
    }

    /// The error for a vote that was canceled. A client sees it only after a timeout.
    fn timed_out(&self) -> CommitFailure {
        let reason = match self.set_activity(BranchActivity::Voting { pid: None }) {
            Some(BranchActivity::CatchingUp { origin }) => {
                format!("it has not applied the transactions of node {origin}")
            }
            Some(BranchActivity::Voting { pid: Some(_) }) => {
                "it was waiting for a lock or a slow statement".to_owned()
            }
            _ => "it is still recovering, or has too many votes in progress".to_owned(),
        };
        failure::unavailable(self.here(), format_args!("the vote timed out, because {reason}"))
    }

    /// Writes the changes in an open transaction, and checks them.
    async fn validate(&mut self, start: Bytes) -> Result<(), VoteError> {
        let (two_phase, VoteRequest { gid, seen, bytes, locks }) = (self.two_phase, self.request);
        self.catch_up().await.map_err(VoteError::Failed)?;
        let released = two_phase.recent.branches.await_released().await;
        let session = match locks.as_ref().filter(|locks| locks.nodes.contains(&self.here())) {
            Some(locks) => {
                two_phase.locks.take(&locks.id).await.map(|it| two_phase.sessions.adopt(it))
            }
            None => two_phase.sessions.take(&two_phase.recent).await,
        };
        let session = session.map_err(VoteError::Failed)?;
        self.set_activity(BranchActivity::Voting { pid: Some(session.pid()) });
        let session = self.session.insert(session);
        session.begin(gid, seen).await?;
        self.control.advance();
        let mut changes = Reassembly::default();
        changes.push(&start);
        loop {
            while let Some(message) = changes.next_message() {
                check_complete(&two_phase.recent.node, &message).map_err(VoteError::Failed)?;
                session.write(message).await?;
                self.control.advance();
            }
            if changes.received() >= *bytes {
                break;
            }
            changes.push(
                &fetch(two_phase, self.request, changes.received())
                    .await
                    .map_err(VoteError::Failed)?,
            );
            self.control.advance();
        }
        let (statements, mut counted) = (session.progress(), 0);
        let mut validation = std::pin::pin!(session.validate());
        loop {
            match timeout(POLL, &mut validation).await {
                Ok(validated) => break validated?,
                Err(_)
                    if std::mem::replace(&mut counted, statements.load(Ordering::Relaxed))
                        != counted =>
                {
                    self.control.advance();
                }
                Err(_) => {}
            }
        }
        match released.has_changed() {
            Ok(false) => Ok(()),
            _ => Err(VoteError::Conflict("a committed transaction was being applied".to_owned())),
        }
    }

    /// Waits until this node can validate the transaction: everything that the writer can have seen is visible here.
    async fn catch_up(&self) -> Result<()> {
        let (recent, VoteRequest { gid, seen, .. }) = (&self.two_phase.recent, self.request);
        self.two_phase.recovery.await_ready(recent).await?;
        let mut visible = recent.node.applied.watch_visible();
        for (origin, lsn) in seen.iter().filter(|(origin, _)| *origin != self.here()) {
            recent.node.applied.expedite([(origin, lsn)]);
            let mut progress = None;
            while visible.borrow_and_update().get(origin) < lsn {
                self.set_activity(BranchActivity::CatchingUp { origin });
                let (applied, received) =
                    (&recent.node.applied, recent.spools.progress_toward(origin, lsn));
                let now = (visible.borrow().get(origin), applied.partial(origin), received);
                if progress.replace(now) != Some(now) {
                    self.control.advance();
                }
                timeout(POLL, visible.changed()).await.unwrap_or(Ok(()))?;
            }
        }
        self.set_activity(BranchActivity::Voting { pid: None });
        anyhow::ensure!(
            !recent.terms.has_unreverted_orphans(gid.origin(), seen.get(gid.origin())).await?,
            "node {} has not reverted its orphans yet",
            gid.origin()
        );
        Ok(())
    }
}

/// Waits until a vote has been canceled and has used up its grace periods.
async fn interrupted(control: &VoteControl) {
    control.cancel.cancelled().await;
    for _ in 0..CANCEL_PERIODS_MAX {
        let progress = control.progress();
        sleep(CANCEL_GRACE).await;
        if control.progress() == progress {
            return;
        }
    }
}

/// Fetches the part of the change set that starts at `offset`.
async fn fetch(two_phase: &TwoPhase, request: &VoteRequest, offset: u64) -> Result<Bytes> {
    let (peers, body) =
        (&two_phase.recent.node.peers, serde_json::to_vec(&(&request.gid, offset))?);
    let part = peers.call_within(request.gid.origin(), CHANGES, body.into(), CALL_TIMEOUT).await?;
    (!part.is_empty()).then_some(part).context("the change set is incomplete")
}
