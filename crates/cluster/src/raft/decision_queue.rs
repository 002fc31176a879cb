//! Carries proposals for the decision log to the leader, which writes all that are waiting as one entry.
//!
//! The leader has at most one such entry in progress. A busy cluster therefore writes larger entries instead of more
//! entries, and other commands wait for at most one of them. The commands are idempotent, so a repeated proposal does
//! not have to be recognized.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use synapsedb_core::state::Command;
use synapsedb_core::two_phase::{Proposal, Status};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::machine::Request;
use super::{Shared, propose};

const SERVICE: &str = "raft.decide";
/// How many proposals can wait. Further proposals are dropped.
const WAITING_MAX: usize = 16_384;
/// How many proposals one entry holds, which limits it to about 150 kB.
const BATCH_MAX: usize = 512;
/// After an entry with several proposals, the leader lets the next proposals gather for as long as that entry took,
/// up to this limit. Every node pays for each entry with a sync and two calls, whatever its size.
const GATHER_MAX: Duration = Duration::from_millis(5);
/// The pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// A commit or abort that the leader has accepted is repeated if the transaction is still undecided after this time.
const REPEAT_AFTER: Duration = Duration::from_millis(250);

/// The proposals that wait to be written or forwarded.
#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<VecDeque<Pending>>,
    added: Notify,
}

struct Pending {
    proposal: Proposal,
    queued_at: Instant,
}

impl Queue {
    /// Adds as many of the proposals as fit.
    pub(super) fn push(&self, proposals: impl IntoIterator<Item = Proposal>) {
        let queued_at = Instant::now();
        self.extend(proposals.into_iter().map(|proposal| Pending { proposal, queued_at }));
    }

    fn extend(&self, pending: impl IntoIterator<Item = Pending>) {
        let mut waiting = self.waiting.lock();
        let room = WAITING_MAX.saturating_sub(waiting.len());
        waiting.extend(pending.into_iter().take(room));
        drop(waiting);
        self.added.notify_one();
    }

    /// Removes the next batch, and drops the proposals that are older than `age_max`.
    fn take(&self, age_max: Duration) -> Vec<Pending> {
        let mut waiting = self.waiting.lock();
        let current = |pending: &Pending| pending.queued_at.elapsed() < age_max;
        std::iter::from_fn(|| waiting.pop_front()).filter(current).take(BATCH_MAX).collect()
    }
}

/// Submits the queued proposals until the future is dropped.
pub(super) async fn run(shared: Arc<Shared>) {
    let queue = &shared.decision_queue;
    let age_max = Duration::from_millis(shared.config.propose_timeout_ms);
    let mut submitted: VecDeque<(Instant, Vec<Pending>)> = VecDeque::new();
    loop {
        let repeat_after = REPEAT_AFTER + 2 * shared.peers.network_delay();
        while submitted.front().is_some_and(|(at, _)| at.elapsed() >= repeat_after) {
            let mut batch = submitted.pop_front().map(|(_, batch)| batch).unwrap_or_default();
            let log = shared.decisions.borrow();
            batch.retain(|pending| log.status(pending.proposal.command.gid()) == Status::Undecided);
            queue.extend(batch);
        }
        let batch = queue.take(age_max);
        if batch.is_empty() {
            tokio::select! {
                () = queue.added.notified() => {}
                () = sleep(REPEAT_AFTER / 2), if !submitted.is_empty() => {}
            }
            continue;
        }
        let proposals = batch.iter().map(|pending| pending.proposal.clone()).collect();
        let started = Instant::now();
        match submit(&shared, proposals).await {
            Ok(()) => {
                let is_shared = (2..BATCH_MAX).contains(&batch.len());
                submitted.push_back((Instant::now(), batch));
                if is_shared && shared.leads() {
                    sleep(started.elapsed().min(GATHER_MAX)).await;
                }
            }
            Err(error) => {
                tracing::debug!("could not propose {} decisions: {error:#}", batch.len());
                queue.extend(batch);
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Writes the proposals if this node is the leader, and otherwise adds them to the leader's queue.
async fn submit(shared: &Arc<Shared>, proposals: Vec<Proposal>) -> Result<()> {
    propose::require_level(shared, Command::Decide { proposals: vec![] }.level()).await?;
    let leader = shared.leader().context("there is no leader")?;
    let limit = Duration::from_millis(shared.config.election_min_ms);
    if leader != shared.identity.node {
        return shared.peers.call_json(leader, SERVICE, &proposals, limit).await;
    }
    let request = Request { id: Uuid::nil(), command: Command::Decide { proposals } };
    let mut written = std::pin::pin!(shared.raft.client_write(request));
    // Keep waiting while this node is the leader, because a second entry could not overtake the first.
    loop {
        if let Ok(result) = timeout(limit, &mut written).await {
            return result.map(drop).context("could not write the entry");
        }
        anyhow::ensure!(shared.leads(), "this node is no longer the leader");
    }
}

/// Accepts the proposals of the other members while this node is the leader.
pub(super) fn serve(shared: &Arc<Shared>) {
    let peers = shared.peers.clone();
    let shared = Arc::downgrade(shared);
    peers.serve(SERVICE, move |_, body| {
        let shared = shared.upgrade();
        Box::pin(async move {
            let shared =
                shared.filter(|shared| shared.leads()).ok_or("this node is not the leader")?;
            let proposals: Vec<Proposal> =
                serde_json::from_slice(&body).map_err(|error| error.to_string())?;
            shared.decision_queue.push(proposals);
            Ok(Bytes::from_static(b"null"))
        })
    });
}
