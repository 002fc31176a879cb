//! Detects that apply is behind because it waits for reads. The server is not queried while apply keeps up unassisted.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::runtime::tick::{lease_clock_ms, rest};
use synapsedb_core::ids::NodeId;
use synapsedb_core::prefetch::{ReadDetector, ReadSample};
use synapsedb_replica::this_node::ThisNode;
use tokio::sync::watch;

use crate::source::Source;

/// Apply is behind if it has not committed a transaction that was received this long ago.
const INTERVAL: Duration = Duration::from_millis(200);
/// The number of further queries that confirm a read wait; all but one must see a read. A read from the operating
/// system's cache has the same wait event as a read from storage, but is rarely seen repeatedly.
const CONFIRMATIONS: usize = 4;
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(10);
/// How long prefetching, which needs less CPU time than parallel apply, may take to open its first sessions.
const HEAD_START: Duration = Duration::from_millis(200);

/// Whether the transactions of one origin need pages that are not cached.
#[derive(Default)]
pub(crate) struct ReadWaits {
    delay_apply: AtomicBool,
    is_cold: watch::Sender<bool>,
}

/// Counts the sessions of one origin at one instant.
struct Activity {
    apply_reading: usize,
    prefetch_reading: usize,
    prefetch_busy: usize,
}

impl ReadWaits {
    /// Whether apply has recently been behind and waiting for reads, despite any prefetching.
    pub(crate) fn delay_apply(&self) -> bool {
        self.delay_apply.load(Ordering::Relaxed)
    }

    /// Waits until prefetching is needed, or until it is no longer needed.
    pub(crate) async fn await_cold(&self, is_cold: bool) {
        drop(self.is_cold.subscribe().wait_for(|current| *current == is_cold).await);
    }

    /// Keeps the state current, unless both prefetching and parallel apply are disabled.
    pub(crate) async fn monitor(&self, node: &ThisNode, source: &Source) -> Infallible {
        if node.config.prefetch_sessions_max == 0 && node.config.parallel_apply_workers_max <= 1 {
            return std::future::pending().await;
        }
        let (mut detector, mut tail) = (ReadDetector::default(), source.spool.tail_watch());
        let applied = || node.applied.with_visible(|visible| visible.get(source.origin));
        loop {
            if !*self.is_cold.borrow() {
                drop(tail.wait_for(|received| *received > applied()).await);
            }
            let received = *tail.borrow();
            rest(INTERVAL).await;
            let is_behind = applied() < received;
            let was_cold = *self.is_cold.borrow();
            if detector.needs_sample(lease_clock_ms(), is_behind) {
                let sample = sample(node, source.origin, is_behind).await.unwrap_or_else(|error| {
                    tracing::debug!("could not check whether apply waits for reads: {error:#}");
                    ReadSample::NoReads
                });
                detector.record(lease_clock_ms(), sample);
            }
            let now_ms = lease_clock_ms();
            self.delay_apply.store(detector.is_delayed(now_ms), Ordering::Relaxed);
            self.is_cold.send_replace(detector.is_cold(now_ms));
            if !was_cold && detector.is_cold(now_ms) {
                rest(HEAD_START).await;
            }
        }
    }
}

impl Activity {
    /// Whether apply reads pages that prefetching is not about to load. Parallel apply workers that have caught up
    /// read each page as early as prefetching does, so their number then proves nothing.
    fn has_uncovered_reads(&self, is_behind: bool) -> bool {
        self.apply_reading > self.prefetch_busy && (is_behind || self.prefetch_busy == 0)
    }
}

async fn sample(node: &ThisNode, origin: NodeId, is_behind: bool) -> Result<ReadSample> {
    let first = query(node, origin).await?;
    // If several parallel apply workers are reading, one session would fall behind again.
    if !(first.has_uncovered_reads(is_behind) && (is_behind || first.apply_reading > 1)) {
        let has_reads = first.apply_reading + first.prefetch_reading > 0;
        return Ok(if has_reads { ReadSample::Reads } else { ReadSample::NoReads });
    }
    let mut misses = 0;
    for _ in 0..CONFIRMATIONS {
        tokio::time::sleep(CONFIRMATION_PAUSE).await;
        misses += usize::from(!query(node, origin).await?.has_uncovered_reads(is_behind));
        if misses > 1 {
            return Ok(ReadSample::Reads);
        }
    }
    Ok(ReadSample::ApplyDelayed)
}

/// Queries the activity of an origin's sessions, and updates the budget of extra sessions.
async fn query(node: &ThisNode, origin: NodeId) -> Result<Activity> {
    let (client, origin) = (node.shared_sql().await?, origin.to_string());
    let row = client.query_one_again(include_str!("sql/read_waits.sql"), &[&origin]).await?;
    let count = |column: usize| usize::try_from(row.get::<_, i64>(column));
    node.scope.server.extra_sessions.resize(count(3)?, count(4)?);
    Ok(Activity { apply_reading: count(0)?, prefetch_reading: count(1)?, prefetch_busy: count(2)? })
}
