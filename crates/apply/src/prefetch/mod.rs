//! Reads the pages that an apply worker will need in concurrent sessions, while the worker waits for reads. The worker
//! never waits for a lookup, and no result is used, so a failure only costs speed. See decision 086.
//!
//! **Layers:** `lookup` ← `batch` · `tables` ← `lookahead` · `connection` ← `pool`

mod batch;
mod connection;
mod lookahead;
mod lookup;
mod pool;
mod tables;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_replica::recent::RecentWrites;
use tokio::time::MissedTickBehavior;

use crate::read_waits::ReadWaits;
use crate::source::Source;
use batch::Queue;
use lookahead::Lookahead;
use pool::Pool;

/// How often the spool is read. Meanwhile, keys accumulate for batches.
const READ_INTERVAL: Duration = Duration::from_millis(40);
/// The pause after the spool or the catalog could not be read.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Prefetches whenever the origin's transactions need pages that are not cached.
pub(crate) async fn run(
    recent: Arc<RecentWrites>,
    source: Source,
    waits: Arc<ReadWaits>,
) -> Infallible {
    loop {
        waits.await_cold(true).await;
        let Err(error) = tokio::select! {
            () = waits.await_cold(false) => continue,
            ended = Box::pin(follow(&recent, &source)) => ended,
        };
        recent.node.metrics.prefetch_failures.inc();
        tracing::debug!(origin = %source.origin, "could not prefetch: {error:#}");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn follow(recent: &Arc<RecentWrites>, source: &Source) -> Result<Infallible> {
    let mut lookahead = Lookahead::start(recent, source).await?;
    let (mut pool, mut queue) = (Pool::new(recent, source.origin), Queue::new());
    let mut interval = tokio::time::interval(READ_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = interval.tick() => lookahead.fill(&mut queue).await?,
            ended = pool.wait(&mut queue) => ended?,
        }
        pool.dispatch(&mut queue);
    }
}
