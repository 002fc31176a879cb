//! Coordinates the global transactions that ran on this node: collects the votes and proposes the decision.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use synapsedb_cluster::peers::CallError;
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_cluster::transaction_service::{BranchActivity, CommitFailure, CommitRequest};
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::LINK;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::shard::Votes;
use synapsedb_core::shard::placement::Placements;
use synapsedb_core::state::ClusterState;
use synapsedb_core::two_phase::coordinator::{Effect, Event, Response};
use synapsedb_core::two_phase::{
    Command, Condition, Coordinator, Gid, Participant, Proposal, Status, Vote, voters,
};
use synapsedb_core::version::VersionVector;
use synapsedb_replica::global::branches::BranchState;
use synapsedb_replica::this_node::clock;
use synapsedb_replica::this_node::progress::progress_of;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::change_set::ChangeSet;
use super::decoder::Prepared;
use super::protocol::{
    Ballot, CALL_TIMEOUT, CHANGES, CommitCall, CommitProgress, POLL, RETRY_PAUSE, VOTE, VoteRequest,
};
use super::{TwoPhase, commit_group, failure, positions};

/// One transaction that this node coordinates.
#[derive(Default)]
struct Attempt {
    result: watch::Sender<CommitProgress>,
    /// The error for the client, if the transaction was chosen as a deadlock victim.
    victim: watch::Sender<Option<CommitFailure>>,
    changes: Mutex<Option<Arc<ChangeSet>>>,
    /// The ID of the prepared transaction.
    xid: OnceLock<u32>,
    /// Present while votes are being collected.
    activity: Mutex<Option<BranchActivity>>,
}

/// The transactions that this node coordinates.
#[derive(Default)]
pub(super) struct Attempts(Mutex<BTreeMap<Gid, Arc<Attempt>>>);

impl Attempts {
    fn get(&self, gid: &Gid) -> Option<Arc<Attempt>> {
        self.0.lock().get(gid).cloned()
    }

    /// The number of transactions that have no result yet.
    pub(super) fn pending(&self) -> usize {
        let attempts = self.0.lock();
        attempts
            .values()
            .filter(|it| matches!(*it.result.borrow(), CommitProgress::Pending))
            .count()
    }

    /// The state of the votes on a transaction, while they are being collected.
    pub(super) fn activity(&self, gid: &Gid) -> Option<BranchActivity> {
        self.get(gid)?.activity.lock().clone()
    }

    /// The ID of a prepared transaction, if its coordinator has found it.
    pub(super) fn xid(&self, gid: &Gid) -> Option<u32> {
        self.get(gid)?.xid.get().copied()
    }

    /// Makes the transaction fail with `failure`, unless it commits first.
    pub(super) fn interrupt(&self, gid: &Gid, failure: CommitFailure) {
        if let Some(attempt) = self.get(gid) {
            attempt.victim.send_replace(Some(failure));
        }
    }
}

/// Serves change sets to the voters.
pub(super) fn serve(two_phase: &Arc<TwoPhase>) {
    let owner = two_phase.clone();
    two_phase.recent.node.peers.serve(CHANGES, move |_, body| {
        let part = serde_json::from_slice(&body).map_err(|error| error.to_string()).and_then(
            |(gid, offset): (Gid, u64)| {
                let changes =
                    owner.attempts.get(&gid).and_then(|attempt| attempt.changes.lock().clone());
                let changes = changes.ok_or("the transaction has been decided")?;
                changes.part(offset).map_err(|error| error.to_string())
            },
        );
        Box::pin(std::future::ready(part))
    });
}

/// Handles a router's call, and waits for the result for at most [`POLL`].
pub(super) async fn call(two_phase: &Arc<TwoPhase>, call: CommitCall) -> CommitProgress {
    let attempt = match call {
        CommitCall::Poll(gid) => two_phase.attempts.get(&gid),
        CommitCall::Start(request) => Some(start(two_phase, request)),
    };
    let Some(attempt) = attempt else { return CommitProgress::Unknown };
    let mut result = attempt.result.subscribe();
    let is_final = |progress: &CommitProgress| !matches!(progress, CommitProgress::Pending);
    drop(timeout(POLL, result.wait_for(is_final)).await);
    attempt.result.borrow().clone()
}

fn start(two_phase: &Arc<TwoPhase>, request: CommitRequest) -> Arc<Attempt> {
    let attempt = Arc::new(Attempt::default());
    two_phase.attempts.0.lock().insert(request.gid.clone(), attempt.clone());
    let (owner, running) = (two_phase.clone(), attempt.clone());
    two_phase.spawn(async move {
        let started = Instant::now();
        let branch = owner.recent.branches.prepared(&request.gid);
        let result =
            Run { two_phase: &owner, attempt: &running, request: &request, branch }.run().await;
        (*running.changes.lock(), *running.activity.lock()) = (None, None);
        owner.finished.fetch_add(1, std::sync::atomic::Ordering::AcqRel);
        running.result.send_replace(result);
        // The router may be between two calls.
        if started.elapsed() > POLL / 2 {
            sleep(CALL_TIMEOUT).await;
        }
        owner.attempts.0.lock().remove(&request.gid);
    });
    attempt
}

/// The coordination of one transaction.
struct Run<'a> {
    two_phase: &'a Arc<TwoPhase>,
    attempt: &'a Attempt,
    request: &'a CommitRequest,
    branch: watch::Receiver<BranchState>,
}

impl Run<'_> {
    async fn run(mut self) -> CommitProgress {
        let (gid, recent) = (&self.request.gid, &self.two_phase.recent);
        let (response, reason) = match self.vote_request().await {
            Ok((request, changes)) => self.decide(&request, &changes).await,
            Err(failure) => self.abort(failure),
        };
        match response {
            Response::Committed => CommitProgress::Committed,
            Response::Unknown => CommitProgress::Unknown,
            Response::Aborted => {
                *self.attempt.activity.lock() = None;
                recent.branches.abandon(gid);
                // The client's next transaction should not meet the locks of this one.
                drop(timeout(POLL, self.branch.wait_for(|_| false)).await);
                let victim = self.attempt.victim.borrow().clone();
                CommitProgress::Aborted(victim.or(reason).unwrap_or_else(failure::aborted))
            }
        }
    }

    /// Aborts the transaction before any vote.
    fn abort(&self, failure: CommitFailure) -> (Response, Option<CommitFailure>) {
        self.two_phase
            .recent
            .node
            .raft
            .propose_decision(Command::Abort { gid: self.request.gid.clone() }.into());
        (Response::Aborted, Some(failure))
    }

    /// The voters in the current state of the cluster.
    async fn participants(&self) -> Result<(Condition, Vec<Participant>), CommitFailure> {
        let (recent, CommitRequest { gid, scope, epoch, votes, locks, .. }) =
            (&self.two_phase.recent, self.request);
        let state = recent.node.raft.state();
        if locks.as_ref().is_some_and(|(_, version)| *version != state.shards.version) {
            return Err(failure::conflict("Its row locks were held by a previous shard owner."));
        }
        let condition = Condition {
            voters: voters(&state),
            epoch: *epoch,
            shard_version: state.shards.version,
        };
        let mut participants =
            vec![Participant { voters: condition.voters.keys().copied().collect(), scope: *scope }];
        if *votes != Votes::default() {
            // Before its takeover has completed, the primary may lack writes of the previous owner.
            if !recent.terms.is_taken_over(state.epoch) {
                return Err(failure::unavailable(gid.origin(), "a failover is in progress"));
            }
            let checked = self.check_owners(&state).await;
            checked
                .map_err(|error| failure::unavailable(gid.origin(), format_args!("{error:#}")))?;
            participants.push(Participant {
                voters: state.voters_for(recent.node.database(), *votes),
                scope: synapsedb_core::two_phase::Scope::All,
            });
        }
        Ok((condition, participants))
    }

    /// Verifies that the owners store the shards on which they must vote. After a failover, the primary owns shards on
    /// which it cannot vote until it has passed them to their replicas.
    async fn check_owners(&self, state: &ClusterState) -> Result<()> {
        let client = self.two_phase.recent.node.shared_sql().await?;
        for row in client.query_again("select synapsedb.placements()::text", &[]).await? {
            let placements: Placements = serde_json::from_str(row.get(0))?;
            // Readers of several shards hold only the commits of the owners.
            let is_writer =
                state.is_writer(self.two_phase.recent.node.database(), self.request.gid.origin());
            ensure!(
                is_writer || placements.0.is_empty(),
                "it owns no shards; use the write endpoint"
            );
            for (node, member) in state.present() {
                let owned = state.shards_of(node).within(self.request.votes.shards);
                let lacking = owned.without(placements.stored(node, member.incarnation));
                ensure!(
                    lacking.is_empty(),
                    "no replica has taken over {} of the shards yet",
                    lacking.len()
                );
            }
        }
        Ok(())
    }

    /// Waits for the decoded changes, and determines what the writer can have seen.
    async fn vote_request(&self) -> Result<(VoteRequest, Arc<ChangeSet>), CommitFailure> {
        let (gid, two_phase) = (&self.request.gid, self.two_phase);
        let unavailable = |reason: &str| failure::unavailable(gid.origin(), reason);
        let Prepared { changes, last_commit } = self.decoded().await?;
        // The commit has a replication origin, so pglogical would not send it.
        let (node, jobs) =
            (&two_phase.recent.node, two_phase.recent.node.raft.jobs().borrow().clone());
        if jobs
            .unfinished_of(LINK)
            .any(|job| job.definition.database == Some(node.postgres.local().database))
        {
            return Err(failure::unsupported(
                "The database has a pglogical link, which cannot carry two-phase commits.",
            ));
        }
        let mut seen = std::pin::pin!(self.seen(last_commit));
        let (mut progress, mut since) = (None, Instant::now());
        let seen = loop {
            if let Ok(seen) = timeout(POLL, &mut seen).await {
                break seen;
            }
            let published = two_phase.recent.spools.progress_toward(gid.origin(), last_commit);
            if std::mem::replace(&mut progress, published) != published {
                since = Instant::now();
                two_phase.recent.branches.keep_alive(gid);
            } else if since.elapsed() >= two_phase.vote_timeout() {
                return Err(unavailable("it has not published its earlier transactions in time"));
            }
        };
        let seen = seen.map_err(|error| unavailable(&format!("{error:#}")))?;
        let changes = Arc::new(changes);
        *self.attempt.changes.lock() = Some(changes.clone());
        two_phase.recent.branches.keep_alive(gid);
        let locks = self.request.locks.clone().map(|(sessions, _)| sessions);
        Ok((VoteRequest { gid: gid.clone(), seen, bytes: changes.len(), locks }, changes))
    }

    /// Waits for the decoder while it makes progress.
    async fn decoded(&self) -> Result<Prepared, CommitFailure> {
        let (gid, TwoPhase { decoder, recent, .. }) = (&self.request.gid, &**self.two_phase);
        let restarted = || {
            failure::unavailable(
                gid.origin(),
                "its agent or server restarted, or could not decode the transaction",
            )
        };
        let (mut progress, mut since, mut wal_end) = (decoder.progress(), Instant::now(), None);
        loop {
            // A stream that started after the PREPARE passes it without sending the transaction.
            let has_passed = wal_end.is_some_and(|end| decoder.position() >= end);
            match timeout(POLL, decoder.take(gid)).await {
                Ok(taken) => return taken.ok_or_else(restarted)?,
                Err(_) if has_passed => return Err(restarted()),
                // Without a branch, the transaction has been aborted and rolled back.
                Err(_) if self.branch.has_changed().is_err() => return Err(failure::aborted()),
                Err(_) => recent.branches.keep_alive(gid),
            }
            if std::mem::replace(&mut progress, decoder.progress()) != progress {
                since = Instant::now();
            } else if since.elapsed() >= self.two_phase.vote_timeout() {
                return Err(failure::unavailable(
                    gid.origin(),
                    "the prepared transaction was not decoded in time",
                ));
            }
            if wal_end.is_none() {
                let query =
                    async { progress_of(&recent.node, &*recent.node.shared_sql().await?).await };
                wal_end = timeout(POLL, query).await.ok().and_then(Result::ok).map(|(.., end)| end);
            }
        }
    }

    /// A vector that covers everything before the PREPARE. It may cover later transactions too, because none of them
    /// can have written a row that this transaction has locked.
    async fn seen(&self, last_commit: Lsn) -> Result<VersionVector> {
        let (gid, recent) = (&self.request.gid, &self.two_phase.recent);
        // The writer's constraint checks may have missed a released transaction. The voters must have applied it.
        drop(recent.branches.await_released().await);
        // Read as early as possible, because the voters must wait for every commit that it includes.
        let tail = async {
            recent.wait_decoded(last_commit, Duration::MAX).await?;
            anyhow::Ok(recent.spools.tails().get(gid.origin()))
        };
        let ((mut seen, xid), tail) = tokio::try_join!(positions::read(self.two_phase, gid), tail)?;
        // The server stops decoding a transaction that is rolled back, so its change set could be incomplete.
        let xid = xid.context("the prepared transaction was rolled back")?;
        self.attempt.xid.get_or_init(|| xid);
        seen.advance(gid.origin(), tail);
        recent.node.applied.expedite([(gid.origin(), tail)]);
        let has_orphans = recent.terms.has_unreverted_orphans(gid.origin(), seen.get(gid.origin()));
        ensure!(!has_orphans.await?, "it has not reverted its orphans yet");
        Ok(seen)
    }

    /// Runs the state machine. Returns its response, and the best reason that a voter gave for a refusal.
    async fn decide(
        &mut self,
        request: &VoteRequest,
        changes: &ChangeSet,
    ) -> (Response, Option<CommitFailure>) {
        let (gid, two_phase) = (&self.request.gid, self.two_phase);
        let raft = &two_phase.recent.node.raft;
        let (condition, participants) = match self.participants().await {
            Ok(found) => found,
            Err(failure) => return self.abort(failure),
        };
        let (mut coordinator, mut effects) = self.start_voting(participants);
        let (decisions, mut victim) = (raft.decisions(), self.attempt.victim.subscribe());
        let (mut ballots, mut proposal, mut tally) =
            (FuturesUnordered::new(), None, Tally::default());
        let (mut period, mut has_branch) = (Instant::now(), true);
        let mut tick = tokio::time::interval_at(period + POLL, POLL);
        let delay = Duration::from_millis(two_phase.rotation.lock().delay_ms());
        let mut delayed = std::pin::pin!(sleep(delay));
        loop {
            tally.is_survey |= coordinator.is_voting() && !coordinator.has_reserve();
            for effect in effects {
                match effect {
                    Effect::RequestVote(node) => {
                        two_phase.vote_requests.inc();
                        ballots.push(ask(two_phase, node, request, Some(changes), Duration::ZERO))
                    }
                    Effect::Propose(command) => {
                        proposal = Some(self.propose(command, &condition, period.elapsed()));
                        tally.duration.get_or_insert(period.elapsed());
                        (*self.attempt.activity.lock(), period) = (None, Instant::now());
                    }
                    Effect::Respond(response) => return tally.finish(two_phase, response),
                }
            }
            let event = tokio::select! {
                Some((node, ballot)) = ballots.next() => {
                    if ballot.is_ok() && coordinator.is_voting() {
                        // Repeated requests keep the voter from aborting the transaction while others still vote.
                        ballots.push(ask(two_phase, node, request, None, POLL));
                    }
                    Some(self.voted(node, tally.count(&coordinator, node, ballot)))
                }
                // Every decision ends the branch. Waiting for the log would wake all coordinators for each entry.
                is_committed = is_committed(&mut self.branch), if has_branch => {
                    has_branch = false;
                    is_committed.then_some(Event::Committed)
                }
                () = &mut delayed, if coordinator.has_reserve() => Some(Event::Delayed),
                true = is_victim(&mut victim), if coordinator.is_voting() => Some(Event::Timeout),
                _ = tick.tick() => self.tick(&coordinator, proposal.as_ref(), &mut period),
            };
            effects = tally.step(&mut coordinator, decisions.borrow().status(gid), event);
        }
    }

    /// Proposes a decision. Only a commit has a condition, and can wait for other commits.
    fn propose(&self, command: Command, condition: &Condition, vote_time: Duration) -> Proposal {
        let is_commit = matches!(command, Command::Commit { .. });
        let proposal = Proposal { command, condition: is_commit.then(|| condition.clone()) };
        match is_commit {
            true => commit_group::propose(self.two_phase, proposal.clone(), vote_time),
            false => self.two_phase.recent.node.raft.propose_decision(proposal.clone()),
        }
        proposal
    }

    fn start_voting(&self, participants: Vec<Participant>) -> (Coordinator, Vec<Effect>) {
        let (gid, preferred) =
            (&self.request.gid, self.two_phase.rotation.lock().preferred(lease_clock_ms()));
        let started =
            Coordinator::start(clock::now(), gid.clone(), participants.clone(), &preferred);
        let (pid, accepted) = (self.request.pid, vec![gid.origin()]);
        *self.attempt.activity.lock() =
            Some(BranchActivity::Coordinating { pid, participants, accepted, refused: vec![] });
        started
    }

    /// Repeats a proposal that may have been lost. Only a decision times out here; each vote has its own timeout.
    fn tick(
        &self,
        coordinator: &Coordinator,
        proposal: Option<&Proposal>,
        period: &mut Instant,
    ) -> Option<Event<'static>> {
        let (gid, recent) = (&self.request.gid, &self.two_phase.recent);
        if coordinator.is_voting() {
            recent.branches.keep_alive(gid);
            return None;
        }
        if recent.node.raft.decisions().borrow().status(gid) == Status::Undecided {
            proposal
                .into_iter()
                .for_each(|proposal| recent.node.raft.propose_decision(proposal.clone()));
        }
        (period.elapsed() >= self.two_phase.vote_timeout() / 2).then(|| {
            *period = Instant::now();
            Event::Timeout
        })
    }

    fn voted(&self, node: NodeId, vote: Vote) -> Event<'static> {
        if let Some(BranchActivity::Coordinating { accepted, refused, .. }) =
            &mut *self.attempt.activity.lock()
            && !accepted.contains(&node)
        {
            if vote == Vote::Yes { accepted } else { refused }.push(node);
        }
        Event::Voted(node, vote)
    }
}

/// The information that a coordinator learns in addition to the decision.
#[derive(Default)]
struct Tally {
    /// The best reason for an abort.
    reason: Option<CommitFailure>,
    /// The voters that have accepted, including those that the decision did not need.
    accepted: Vec<NodeId>,
    /// Whether a vote has been requested from all voters.
    is_survey: bool,
    /// The time up to the first proposal.
    duration: Option<Duration>,
}

impl Tally {
    fn count(
        &mut self,
        coordinator: &Coordinator,
        node: NodeId,
        ballot: Result<(), CommitFailure>,
    ) -> Vote {
        let Err(failure) = ballot else {
            if !self.accepted.contains(&node) {
                self.accepted.push(node);
            }
            return Vote::Yes;
        };
        if coordinator.is_voting() {
            self.reason = Some(failure::more_specific(self.reason.take(), failure));
        }
        Vote::No
    }

    /// Passes an event and the transaction's status to the state machine.
    fn step(
        &mut self,
        coordinator: &mut Coordinator,
        status: Status<'_>,
        event: Option<Event<'_>>,
    ) -> Vec<Effect> {
        // The remaining voters could have sufficed, so an unavailable one is not the cause.
        if coordinator.is_voting() && status == Status::Aborted {
            self.reason = Some(failure::more_specific(self.reason.take(), failure::aborted()));
        }
        let events = event.into_iter().chain([Event::LogChanged(status)]);
        events.flat_map(|event| coordinator.step(clock::now(), event)).collect()
    }

    fn finish(self, two_phase: &TwoPhase, response: Response) -> (Response, Option<CommitFailure>) {
        if let (Response::Committed, Some(duration)) = (response, self.duration) {
            let mut rotation = two_phase.rotation.lock();
            rotation.record_duration(duration.as_micros() as u64);
            if self.is_survey {
                rotation.record_survey(self.accepted);
            }
        }
        (response, self.reason)
    }
}

/// Waits until the branch is dropped, and returns whether its transaction has committed.
async fn is_committed(branch: &mut watch::Receiver<BranchState>) -> bool {
    branch.wait_for(|state| state.is_committed).await.is_ok()
}

/// Waits until the transaction has been chosen as a deadlock victim.
async fn is_victim(victim: &mut watch::Receiver<Option<CommitFailure>>) -> bool {
    victim.wait_for(Option::is_some).await.is_ok()
}

/// Requests a vote after `delay`, and waits for it while the voter makes progress. A voter that cannot be reached
/// counts as refusing.
async fn ask(
    two_phase: &TwoPhase,
    voter: NodeId,
    request: &VoteRequest,
    changes: Option<&ChangeSet>,
    delay: Duration,
) -> (NodeId, Result<(), CommitFailure>) {
    if !delay.is_zero() {
        sleep(delay).await;
    }
    // The voter fetches whatever the request does not contain.
    let mut start = changes.and_then(|changes| changes.part(0).ok()).unwrap_or_default();
    let (node, mut progress, mut since) = (&two_phase.recent.node, 0, Instant::now());
    let result = loop {
        let (has_timed_out, reason) =
            match send(two_phase, voter, request, &std::mem::take(&mut start)).await {
                Ok(Ballot::Yes) => break Ok(()),
                Ok(Ballot::No(failure)) => break Err(failure),
                Ok(Ballot::Pending(now)) => {
                    if std::mem::replace(&mut progress, now) != now {
                        since = Instant::now();
                    }
                    // The voter's own timeout expires first, and reports what it was waiting for.
                    (
                        since.elapsed() >= two_phase.vote_timeout() + 2 * POLL,
                        "its vote timed out".to_owned(),
                    )
                }
                Err(error) => {
                    let is_lost =
                        matches!(error.downcast_ref(), Some(CallError::Unreachable { .. }))
                            || !node.is_up(voter);
                    if !is_lost {
                        sleep(RETRY_PAUSE).await;
                    }
                    (is_lost || since.elapsed() >= two_phase.vote_timeout(), format!("{error:#}"))
                }
            };
        if has_timed_out {
            break Err(failure::unavailable(voter, reason));
        }
    };
    (voter, result)
}

async fn send(
    two_phase: &TwoPhase,
    voter: NodeId,
    request: &VoteRequest,
    start: &Bytes,
) -> Result<Ballot> {
    let peers = &two_phase.recent.node.peers;
    Ok(serde_json::from_slice(
        &peers.call_within(voter, VOTE, request.encode(start)?, CALL_TIMEOUT).await?,
    )?)
}
