//! Holds row locks on this node for the open transactions of other nodes (decision 090).
//!
//! Each transaction has one session, which later casts its vote, because another session would wait for these locks.
//! The session ends with that vote, with a release, or when its router no longer renews it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use synapsedb_cluster::lock_service::{LockError, LockRequest};
use synapsedb_core::deadlock::LockSession;
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;
use tokio::time::timeout;

use super::protocol::{LOCK, LockCall, LockProgress, POLL};
use super::{TwoPhase, vote_sessions};
use crate::replay::VoteSession;

/// The limit on the sessions of one database, each of which needs a connection to the server.
const SESSIONS_MAX: usize = 64;
/// How long a session outlives the last call of its router.
const EXPIRY: Duration = Duration::from_secs(10);
/// The interval between the signals that cancel a wait.
const CANCEL_INTERVAL: Duration = Duration::from_millis(10);

/// The sessions by the IDs of their transactions.
#[derive(Default)]
pub(super) struct LockSessions(Mutex<BTreeMap<String, Arc<Entry>>>);

struct Entry {
    /// The node and the process ID of the transaction's own backend.
    client: (NodeId, u32),
    /// 0 until the session is open.
    pid: AtomicU32,
    renewed: Mutex<Instant>,
    /// Locked while a request runs.
    session: tokio::sync::Mutex<Option<VoteSession>>,
    progress: watch::Sender<LockProgress>,
    /// The description of the deadlock that the running request must report.
    deadlock: Mutex<Option<String>>,
}

impl LockSessions {
    /// The open sessions, for the deadlock detector.
    pub(super) fn report(&self) -> Vec<LockSession> {
        let report = |entry: &Arc<Entry>| LockSession {
            pid: entry.pid.load(Ordering::Relaxed),
            client_node: entry.client.0,
            client_pid: entry.client.1,
            is_running: entry.is_running(),
        };
        self.0.lock().values().map(report).filter(|session| session.pid != 0).collect()
    }

    /// Takes a transaction's session for its vote.
    pub(super) async fn take(&self, id: &str) -> Result<VoteSession> {
        let lost = "it has lost the row locks of the transaction";
        let entry = self.0.lock().remove(id).context(lost)?;
        entry.session.lock().await.take().context(lost)
    }

    fn get(&self, id: &str) -> Option<Arc<Entry>> {
        let entry = self.0.lock().get(id).cloned()?;
        *entry.renewed.lock() = Instant::now();
        Some(entry)
    }

    fn open(&self, id: &str, client: (NodeId, u32)) -> Option<Arc<Entry>> {
        let entry = Entry {
            client,
            pid: AtomicU32::new(0),
            renewed: Mutex::new(Instant::now()),
            session: tokio::sync::Mutex::default(),
            progress: watch::Sender::new(LockProgress::Pending),
            deadlock: Mutex::default(),
        };
        let mut entries = self.0.lock();
        (entries.len() < SESSIONS_MAX)
            .then(|| entries.entry(id.to_owned()).or_insert(Arc::new(entry)).clone())
    }
}

impl Entry {
    fn is_running(&self) -> bool {
        matches!(*self.progress.borrow(), LockProgress::Pending)
    }

    async fn result_within(&self, limit: Duration) -> LockProgress {
        let mut progress = self.progress.subscribe();
        drop(timeout(limit, progress.wait_for(|it| !matches!(it, LockProgress::Pending))).await);
        let is_closed = self
            .session
            .try_lock()
            .is_ok_and(|session| session.as_ref().is_some_and(VoteSession::is_closed));
        if is_closed { lost("its server has ended the session") } else { progress.borrow().clone() }
    }

    /// Cancels the running request when it waits for a lock.
    async fn cancel(&self, two_phase: &TwoPhase) -> LockProgress {
        let started = Instant::now();
        while self.is_running() && started.elapsed() < POLL {
            let pid = i64::from(self.pid.load(Ordering::Relaxed));
            if let Ok(client) = two_phase.recent.node.shared_sql().await {
                drop(client.query_again(include_str!("sql/cancel_lock_wait.sql"), &[&pid]).await);
            }
            self.result_within(CANCEL_INTERVAL).await;
        }
        self.result_within(Duration::ZERO).await
    }
}

/// Responds to the routers of other nodes.
pub(super) fn serve(two_phase: &Arc<TwoPhase>) {
    two_phase.recent.node.peers.serve_json(LOCK, two_phase, |owner, _, (id, message)| async move {
        Ok(call(&owner, id, message).await)
    });
}

/// Handles a router's call, and waits for the result for at most [`POLL`].
pub(super) async fn call(two_phase: &Arc<TwoPhase>, id: String, call: LockCall) -> LockProgress {
    let entry = match &call {
        LockCall::Start { client, is_first: true, .. } => two_phase.locks.open(&id, *client),
        LockCall::Start { .. } | LockCall::Poll | LockCall::Cancel | LockCall::Release => {
            two_phase.locks.get(&id)
        }
    };
    match (entry, call) {
        (None, LockCall::Start { is_first: true, .. }) => {
            lost(format!("it already holds the locks of {SESSIONS_MAX} transactions"))
        }
        (None, _) => lost("its agent has restarted, or has not heard from the router"),
        (Some(entry), LockCall::Start { request, is_first, .. }) => {
            entry.progress.send_replace(LockProgress::Pending);
            let (owner, running) = (two_phase.clone(), entry.clone());
            two_phase.spawn(async move {
                let result = run(&owner, &running, is_first, &request).await;
                running.progress.send_replace(match result {
                    Ok(result) => LockProgress::Done(result),
                    Err(error) => lost(format!("{error:#}")),
                });
            });
            entry.result_within(POLL).await
        }
        (Some(entry), LockCall::Poll) => entry.result_within(POLL).await,
        (Some(entry), LockCall::Cancel) => entry.cancel(two_phase).await,
        (Some(_), LockCall::Release) => {
            drop(two_phase.spawn(release(two_phase.clone(), id)).await);
            LockProgress::Done(Ok(Vec::new()))
        }
    }
}

/// Fails the running request of the lock session with this backend. Returns false if there is no such request.
pub(super) fn abort_wait(two_phase: &Arc<TwoPhase>, pid: u32, detail: String) -> bool {
    let is_victim = |entry: &&Arc<Entry>| entry.pid.load(Ordering::Relaxed) == pid;
    let entry = two_phase.locks.0.lock().values().find(is_victim).cloned();
    let Some(entry) = entry.filter(|entry| entry.is_running()) else { return false };
    *entry.deadlock.lock() = Some(detail);
    let owner = two_phase.clone();
    two_phase.spawn(async move { entry.cancel(&owner).await });
    true
}

/// Releases the sessions whose routers have failed.
pub(super) fn release_expired(two_phase: &Arc<TwoPhase>) {
    for (id, entry) in two_phase.locks.0.lock().iter() {
        if entry.renewed.lock().elapsed() > EXPIRY {
            two_phase.spawn(release(two_phase.clone(), id.clone()));
        }
    }
}

/// Runs a lock request in the entry's session. After an outer error, the session is closed.
async fn run(
    two_phase: &TwoPhase,
    entry: &Entry,
    is_first: bool,
    request: &LockRequest,
) -> Result<Result<Vec<usize>, LockError>> {
    let (arrived, mut slot) = (Instant::now(), entry.session.lock().await);
    let mut session = match slot.take() {
        None if is_first => two_phase.sessions.open(&two_phase.recent).await?,
        taken => taken.context("it has lost the row locks of the transaction")?,
    };
    entry.pid.store(session.pid(), Ordering::Relaxed);
    entry.deadlock.lock().take();
    let result = session.lock_rows(entry.client.0, request, arrived).await?;
    *slot = Some(session);
    Ok(result.map_err(|error| entry.deadlock.lock().take().map_or(error, LockError::Deadlock)))
}

async fn release(two_phase: Arc<TwoPhase>, id: String) {
    let Some(entry) = two_phase.locks.0.lock().remove(&id) else { return };
    while entry.is_running() {
        entry.cancel(&two_phase).await;
    }
    let Some(mut session) = entry.session.lock().await.take() else { return };
    match session.release_locks().await {
        Ok(()) => two_phase.sessions.adopt(session).release(),
        Err(_) => vote_sessions::terminate(&two_phase.recent, Some(session.pid())).await,
    }
}

fn lost(reason: impl Into<String>) -> LockProgress {
    LockProgress::Lost(reason.into())
}
