//! Moves sequences to a new range before another node could return the same values. [`synapsedb_core::sequence`]
//! chooses the range.
//!
//! **Layers:** `installed` ·
//! `server` ← `confirmed_runs` · `overruns` ← `allocator` ← `used_values` ← `handover`

mod allocator;
mod confirmed_runs;
mod handover;
pub mod installed;
mod overruns;
mod server;
mod used_values;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::timing::pause_after;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use self::allocator::{Allocator, Extent};
use self::confirmed_runs::ConfirmedRuns;
pub use self::confirmed_runs::ReservedRuns;
use self::overruns::Overruns;

/// The interval between checks of the sequences that advance quickly.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// The primary checks an idle database after this much WAL of any database, because a failover skips values for it.
const CHECKED_AFTER_BYTES: u64 = 16 << 20;

/// How long an announcement retries a sequence that is locked or keeps changing.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maintains the sequences of one database.
pub struct Sequences {
    recent: Arc<RecentWrites>,
    allocator: Mutex<Allocator>,
    overruns: Arc<Overruns>,
    confirmed: ConfirmedRuns,
    /// Runs handovers, which must not be canceled while they hold a lock in the server.
    runtime: tokio::runtime::Handle,
}

impl Sequences {
    /// Creates the state. Handovers run on the current runtime.
    pub fn new(recent: Arc<RecentWrites>) -> Arc<Self> {
        let overruns = Arc::<Overruns>::default();
        let allocator = Mutex::new(Allocator::new(recent.node.clone(), overruns.clone()));
        let (confirmed, runtime) = (ConfirmedRuns::default(), tokio::runtime::Handle::current());
        Arc::new(Self { recent, allocator, overruns, confirmed, runtime })
    }

    /// The warnings about recent range overruns.
    pub fn warnings(&self) -> Vec<String> {
        self.overruns.warnings()
    }

    /// Responds to new primaries from now on.
    pub fn serve(self: &Arc<Self>) {
        self.recent.node.peers.serve_json(
            handover::SERVICE,
            self,
            async |this, _, epoch: Epoch| {
                let task = this.runtime.clone().spawn(async move {
                    handover::respond(&mut *this.allocator.lock().await, epoch).await
                });
                task.await.map_err(|error| error.to_string())?.map_err(|error| format!("{error:#}"))
            },
        );
    }

    /// Prepares the sequences for this node's writes as the primary of `epoch`. Cancel safe.
    ///
    /// # Errors
    /// The server cannot be reached.
    pub async fn take_over(self: &Arc<Self>, epoch: Epoch) -> Result<()> {
        let this = self.clone();
        let task = self.runtime.spawn(async move {
            let mut allocator = this.allocator.lock().await;
            if allocator.primary_in.is_none_or(|last| last.0 + 1 < epoch.0) {
                handover::take_over(&mut allocator, epoch).await?;
            }
            allocator.primary_in = allocator.primary_in.max(Some(epoch));
            anyhow::Ok(())
        });
        task.await?
    }

    /// Checks the sequences after writes and after changes of the cluster, until the session breaks.
    ///
    /// # Errors
    /// The server cannot be reached.
    pub async fn run(&self) -> Result<()> {
        let (mut writes, mut states) =
            (self.recent.node.writes.watch(), self.recent.node.raft.watch());
        let mut due_at = None;
        loop {
            tokio::select! {
                () = writes.due() => {}
                Ok(()) = states.changed() => {}
                _ = self.recent.wait_decoded(due_at.unwrap_or_default(), Duration::MAX), if due_at.is_some() => {}
            }
            let mut allocator = self.allocator.lock().await;
            let primary = self.primary(&mut allocator);
            let outcome = allocator.check_all(primary).await?;
            drop(allocator);
            let is_primary = primary == Some(self.recent.node.identity.node);
            due_at = is_primary.then_some(Lsn(outcome.wal.0 + CHECKED_AFTER_BYTES));
            writes.repeat_if(outcome.has_work || primary.is_none());
            let next = tick::after(Instant::now(), pause_after(outcome.scan_time));
            while !outcome.busy.is_empty() && Instant::now() < next {
                let started = Instant::now();
                self.check_busy(&outcome.busy).await?;
                sleep(BUSY_INTERVAL.max(started.elapsed())).await;
            }
            sleep_until(next).await;
        }
    }

    /// Announces the ranges that this node has used, without waiting for the next check.
    ///
    /// # Errors
    /// The server cannot be reached.
    pub async fn check_now(&self) -> Result<()> {
        let mut allocator = self.allocator.lock().await;
        let primary = self.primary(&mut allocator);
        allocator.check_all(primary).await.map(drop)
    }

    /// Commits the reservations for the current positions of the `selected` sequences, or of all.
    ///
    /// # Errors
    /// The server cannot be reached, or a sequence remains locked.
    pub async fn announce(&self, mut selected: Option<Vec<u32>>) -> Result<ReservedRuns> {
        let mut reserved =
            ReservedRuns { epoch: self.recent.node.raft.state().epoch, ..Default::default() };
        let mut deadline = None;
        loop {
            let mut allocator = self.allocator.lock().await;
            let primary = self.primary(&mut allocator);
            let pending =
                allocator.announce(selected.as_deref(), primary, &mut reserved.runs).await?;
            drop(allocator);
            if pending.is_empty() {
                return Ok(reserved);
            }
            if Instant::now() > *deadline.get_or_insert(Instant::now() + ANNOUNCEMENT_TIMEOUT) {
                bail!("another transaction has locked a sequence");
            }
            selected = Some(pending);
        }
    }

    /// Records that a quorum has stored the reservations of an announcement.
    pub async fn note_confirmed(&self, reserved: ReservedRuns) {
        self.confirmed.add(reserved).await;
    }

    /// Whether a quorum is known to have reservations for the current positions of these sequences.
    pub async fn are_confirmed(&self, oids: &[u32]) -> bool {
        self.confirmed.contain(&self.recent.node, oids).await.unwrap_or(false)
    }

    async fn check_busy(&self, busy: &[u32]) -> Result<()> {
        let mut allocator = self.allocator.lock().await;
        let primary = self.primary(&mut allocator);
        let scan = allocator.server().await?.scan(Some(busy)).await?;
        allocator.check(&scan.sequences, primary, Extent::All).await.map(drop)
    }

    /// The primary, once it has taken over. Until then, the former primary keeps its runs for the handover.
    fn primary(&self, allocator: &mut Allocator) -> Option<NodeId> {
        let state = self.recent.node.raft.state();
        let has_taken_over = self.recent.terms.is_taken_over(state.epoch)
            && !state.awaits_sequences(self.recent.node.database());
        if has_taken_over && state.primary == Some(self.recent.node.identity.node) {
            // The agent may have restarted within the epoch.
            allocator.primary_in = Some(state.epoch);
        }
        state.primary.filter(|_| has_taken_over || allocator.primary_in == Some(state.epoch))
    }
}
