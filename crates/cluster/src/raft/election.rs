//! Starts elections in place of openraft, which has neither a pre-vote nor adjustable timeouts.
//!
//! A member raises its term only after a majority has reported that it has no leader and would vote for the member. An
//! isolated member therefore keeps its term, and does not depose the leader when it returns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::{LogId, ServerState};
use parking_lot::Mutex;
use synapsedb_core::election::{PreVote, Voter};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Shared, network};
use crate::runtime::tick;

/// The additional election delay of a member that declines leadership. The member must still become a candidate if no
/// other member's log is up to date.
const DECLINED_MS: u64 = 5_000;

/// This member's contact with leaders and candidates.
pub(super) struct Timer {
    /// When this member last accepted a leader's message or voted.
    reset_at: Mutex<Instant>,
    /// The messages that are being processed. Their senders wait, so the time does not count as silence.
    in_progress: AtomicUsize,
    /// Skips the random part of the election timeout.
    pub(super) expedite: Notify,
    /// See [`super::Handle::decline_leadership`].
    pub(super) declines: AtomicBool,
}

impl Timer {
    pub(super) fn new() -> Self {
        Self {
            reset_at: Mutex::new(Instant::now()),
            in_progress: AtomicUsize::new(0),
            expedite: Notify::new(),
            declines: AtomicBool::new(false),
        }
    }

    /// Suspends the timer until the guard is dropped.
    pub(super) fn suspend(&self) -> Suspension<'_> {
        self.in_progress.fetch_add(1, Ordering::AcqRel);
        Suspension(self)
    }

    pub(super) fn reset(&self) {
        *self.reset_at.lock() = Instant::now();
    }

    pub(super) fn silence_ms(&self) -> u64 {
        if self.in_progress.load(Ordering::Acquire) > 0 {
            return 0;
        }
        self.reset_at.lock().elapsed().as_millis() as u64
    }
}

/// See [`Timer::suspend`].
pub(super) struct Suspension<'a>(&'a Timer);

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        self.0.in_progress.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Starts an election whenever one is due and can succeed, until the future is dropped.
pub(super) async fn run(shared: Arc<Shared>) {
    let (config, timer) = (&shared.config, &shared.election);
    loop {
        let random_ms = rand::random_range(config.election_min_ms..config.election_max_ms);
        await_timeout(&shared, random_ms).await;
        let reset_at = *timer.reset_at.lock();
        let may_run =
            matches!(role(&shared).await, Some(ServerState::Follower | ServerState::Candidate));
        if may_run && has_majority(&shared).await && reset_at == *timer.reset_at.lock() {
            tracing::info!("starting a Raft election, because a majority has no leader");
            let _suspension = timer.suspend();
            // An error means that Raft has stopped, which its task reports.
            let _ = shared.raft.trigger().elect().await;
            // The election timeout starts when the vote is on disk.
            role(&shared).await;
            timer.reset();
        }
        sleep(Duration::from_millis(random_ms / 4)).await;
    }
}

/// Whether this member consents to an election by a candidate whose log ends at `last_log`.
pub(super) async fn consents(shared: &Shared, last_log: Option<LogId<u64>>) -> bool {
    let limit = Duration::from_millis(shared.config.election_max_ms);
    // A member whose disk is stalled could not vote either.
    let Ok(Some(role)) = timeout(limit, role(shared)).await else { return false };
    let had_leader = shared.raft.metrics().borrow().vote.committed;
    let voter = Voter {
        is_leading: role == ServerState::Leader && !shared.silenced.load(Ordering::Relaxed),
        had_leader,
        silence_ms: shared.election.silence_ms(),
        has_newer_log: own_last_log(shared) > last_log,
    };
    let decision = shared.timing().pre_vote(voter);
    if decision == PreVote::RunInstead {
        shared.election.expedite.notify_one();
    }
    decision == PreVote::Consent
}

async fn await_timeout(shared: &Shared, random_ms: u64) {
    let mut is_expedited = false;
    loop {
        let left_ms = time_left_ms(shared, random_ms, is_expedited);
        if left_ms == 0 {
            return;
        }
        // The timeout can shrink in the meantime.
        let pause = Duration::from_millis(left_ms.min(random_ms));
        is_expedited = tokio::select! {
            () = shared.election.expedite.notified() => true,
            () = tick::rest(pause) => false,
        };
    }
}

fn time_left_ms(shared: &Shared, random_ms: u64, is_expedited: bool) -> u64 {
    let (timing, metrics) = (shared.timing(), shared.raft.metrics());
    let metrics = metrics.borrow();
    let regular_ms = timing.election_timeout_ms(metrics.vote.committed, random_ms);
    let timeout_ms = match metrics.state {
        ServerState::Leader | ServerState::Learner | ServerState::Shutdown => return u64::MAX,
        ServerState::Follower if metrics.membership_config.voter_ids().count() == 1 => 0,
        _ if shared.election.declines.load(Ordering::Relaxed) => regular_ms + DECLINED_MS,
        ServerState::Follower if is_expedited => regular_ms.min(timing.leader_lease_ms()),
        ServerState::Follower | ServerState::Candidate => regular_ms,
    };
    timeout_ms.saturating_sub(shared.election.silence_ms())
}

/// Requests pre-votes. During a membership change, both sets of voters need a majority.
async fn has_majority(shared: &Shared) -> bool {
    let sets =
        shared.raft.metrics().borrow().membership_config.membership().get_joint_config().clone();
    let (me, last_log) = (u64::from(shared.identity.node.get()), own_last_log(shared));
    let mut others: BTreeSet<u64> = sets.iter().flatten().copied().collect();
    others.remove(&me);
    let mut responses = FuturesUnordered::new();
    for voter in others {
        responses.push(async move { (voter, network::pre_vote(shared, voter, last_log).await) });
    }
    let mut consenting = BTreeSet::from([me]);
    let mut deadline =
        Instant::now() + Duration::from_millis(2 * shared.timing().confirmation_ms());
    while !is_quorum(&sets, &consenting) {
        match timeout_at(deadline, responses.next()).await {
            Ok(Some((voter, Some(true)))) => {
                consenting.insert(voter);
            }
            // That voter may consent soon, so the next attempt must not wait long for a failed member.
            Ok(Some((_, Some(false)))) => {
                let grace = Duration::from_millis(shared.config.heartbeat_ms)
                    + shared.peers.network_delay();
                deadline = deadline.min(Instant::now() + grace);
            }
            Ok(Some((_, None))) => {}
            Ok(None) | Err(_) => return false,
        }
    }
    true
}

fn is_quorum(sets: &[BTreeSet<u64>], members: &BTreeSet<u64>) -> bool {
    sets.iter().all(|voters| voters.intersection(members).count() > voters.len() / 2)
}

/// This member's role after openraft has finished its pending writes; `None` if Raft has stopped.
async fn role(shared: &Shared) -> Option<ServerState> {
    shared.raft.with_raft_state(|state| state.server_state).await.ok()
}

fn own_last_log(shared: &Shared) -> Option<LogId<u64>> {
    shared.raft.data_metrics().borrow().last_log
}
