//! Runs the two-phase commit protocol of [`synapsedb_core::two_phase`] (decisions 044 and 045).
//!
//! A router prepares a transaction and calls the [`service`]. On the transaction's origin, the [`decoder`] delivers its
//! changes to the [`coordinator`], which polls the [`voter`] of enough members and proposes the decision. The
//! [`finisher`] commits or rolls back what Raft has decided; on a voter, an apply worker usually commits instead.
//!
//! A voter that has voted yes holds the transaction's locks until the transaction is committed here or aborted.

mod change_set;
mod commit_group;
mod commit_session;
mod coordinator;
mod decoder;
mod failure;
mod finisher;
mod lock_sessions;
mod positions;
mod protocol;
mod recovery;
mod remote_locks;
mod rivals;
mod service;
mod vote_sessions;
mod voter;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::two_phase::VoterRotation;
use tokio::runtime;
use tokio::task::JoinHandle;

pub use self::commit_session::CommitSession;
pub use self::recovery::await_decided;
pub use self::service::Service;
use synapsedb_replica::recent::RecentWrites;

/// The parts of the protocol on this node.
pub struct TwoPhase {
    recent: Arc<RecentWrites>,
    announced: service::Announcements,
    decoder: decoder::Decoder,
    attempts: coordinator::Attempts,
    finished: AtomicU64,
    group: commit_group::CommitGroup,
    positions: positions::Readers,
    rotation: Mutex<VoterRotation>,
    sessions: vote_sessions::VoteSessions,
    locks: lock_sessions::LockSessions,
    finisher: finisher::Finisher,
    recovery: recovery::Recovery,
    commit_seconds: Histogram,
    vote_requests: Counter,
    /// The runtime on which tasks are spawned, because routers call from their own threads.
    runtime: runtime::Handle,
    stopped: Shutdown,
}

impl TwoPhase {
    /// Creates the parts and registers their metrics.
    pub fn new(recent: Arc<RecentWrites>, registry: &mut Registry) -> Self {
        let commit_seconds = Histogram::new(exponential_buckets(0.000_5, 2.0, 16));
        let help = "Time from the PREPARE of a global transaction to its commit";
        registry.register("synapsedb_transactions_commit_seconds", help, commit_seconds.clone());
        let (vote_requests, help) =
            (Counter::default(), "Votes that this node has requested from other nodes");
        registry.register("synapsedb_transactions_vote_requests", help, vote_requests.clone());
        Self {
            recent,
            announced: service::Announcements::default(),
            decoder: decoder::Decoder::default(),
            attempts: coordinator::Attempts::default(),
            finished: AtomicU64::new(0),
            group: Arc::default(),
            positions: Arc::default(),
            rotation: Mutex::default(),
            sessions: vote_sessions::VoteSessions::default(),
            locks: lock_sessions::LockSessions::default(),
            finisher: finisher::Finisher::default(),
            recovery: recovery::Recovery::default(),
            commit_seconds,
            vote_requests,
            runtime: runtime::Handle::current(),
            stopped: Shutdown::new(),
        }
    }

    /// The number of transactions that this agent has coordinated. Each is counted before its client learns the result.
    pub fn finished(&self) -> u64 {
        self.finished.load(Ordering::Acquire)
    }

    /// Responds to the calls of other agents.
    pub fn serve(self: &Arc<Self>) {
        service::serve(self);
        coordinator::serve(self);
        voter::serve(self);
        lock_sessions::serve(self);
    }

    /// Runs until shutdown. Transactions that are then unfinished stay prepared, and the next agent recovers them.
    pub async fn run(self: Arc<Self>, stop: Shutdown) -> Result<()> {
        let _stopped = self.stopped.clone().drop_guard();
        let tasks = async {
            tokio::join!(
                self.decoder.run(&self.recent),
                finisher::run(&self),
                rivals::run(&self.recent),
                recovery::run(&self),
            )
        };
        stop.run_until_cancelled(tasks).await;
        Ok(())
    }

    /// Runs a task until it ends or the agent stops.
    fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        self.runtime.spawn(self.stopped.clone().run_until_cancelled_owned(task))
    }

    fn vote_timeout(&self) -> Duration {
        Duration::from_millis(self.recent.node.config.vote_timeout_ms)
    }
}
