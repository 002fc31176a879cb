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
/// A read from the operating system's cache has the same wait event as one from storage, but is rarely seen repeatedly.
/// All but one of this many further queries must therefore see a read.
const CONFIRMATIONS: usize = 4;
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(10);

/// Whether the transactions of one origin need pages that are not cached.
#[derive(Default)]
pub(crate) struct ReadWaits {
    delay_apply: AtomicBool,
    is_cold: watch::Sender<bool>,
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

    /// Keeps the state current.
    pub(crate) async fn monitor(&self, node: &ThisNode, source: &Source) -> Infallible {
        let (mut detector, mut tail) = (ReadDetector::default(), source.spool.tail_watch());
        let applied = || node.applied.with_visible(|visible| visible.get(source.origin));
        loop {
            if !*self.is_cold.borrow() {
                drop(tail.wait_for(|received| *received > applied()).await);
            }
            let received = *tail.borrow();
            rest(INTERVAL).await;
            let is_behind = applied() < received;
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
        }
    }
}

async fn sample(node: &ThisNode, origin: NodeId, is_behind: bool) -> Result<ReadSample> {
    let (apply, prefetch) = query(node, origin).await?;
    // If several parallel apply workers are reading, one session would fall behind again.
    if !(apply > 1 || apply > 0 && is_behind) {
        return Ok(if apply > 0 || prefetch { ReadSample::Reads } else { ReadSample::NoReads });
    }
    let mut misses = 0;
    for _ in 0..CONFIRMATIONS {
        tokio::time::sleep(CONFIRMATION_PAUSE).await;
        misses += usize::from(query(node, origin).await?.0 == 0);
        if misses > 1 {
            return Ok(ReadSample::Reads);
        }
    }
    Ok(ReadSample::ApplyDelayed)
}

/// How many apply sessions are reading, and whether a prefetch session is. Also updates the budget of extra sessions.
async fn query(node: &ThisNode, origin: NodeId) -> Result<(usize, bool)> {
    let (client, origin) = (node.shared_sql().await?, origin.to_string());
    let row = client.query_one_again(include_str!("sql/read_waits.sql"), &[&origin]).await?;
    let count = |column: usize| usize::try_from(row.get::<_, i64>(column));
    node.scope.server.extra_sessions.resize(count(2)?, count(3)?);
    Ok((count(0)?, row.get(1)))
}
