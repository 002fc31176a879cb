//! Delays a transaction until its dependencies are applied (causal order) and the local clock has passed its commit
//! timestamp (commit wait). Also computes the commit times up to which a transaction has seen other writes.

use std::time::Duration;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use synapsedb_core::delivery::{self, Delivery, TransactionPoint};
use synapsedb_core::history::{History, WriteScope};
use synapsedb_core::time::Timestamp;
use synapsedb_replica::this_node::clock::now;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_spool::Header;

use super::shape::Shape;
use super::worker::{ApplyResult, ApplyWorker};

/// How often an apply worker that waits for a wrong clock looks again.
const CLOCK_RECHECK: Duration = Duration::from_millis(100);

/// The commit times, as SQL, up to which the open transaction has seen the writers of rows or wins against them.
#[derive(Default)]
pub(super) struct VisibilityBounds {
    /// For writes that replace a whole row.
    whole: Bytes,
    /// For writes that replace part of a row. Computed for the first such write.
    partial: Option<Bytes>,
}

impl VisibilityBounds {
    pub(super) fn new(whole: String) -> Self {
        Self { whole: whole.into(), partial: None }
    }

    /// The bound for a statement of this shape, unless it is still to be computed.
    pub(super) fn get(&self, shape: &Shape) -> Option<Bytes> {
        if shape.leaves_out() { self.partial.clone() } else { Some(self.whole.clone()) }
    }

    /// Caches the bound for writes that replace part of a row.
    pub(super) fn set_partial(&mut self, bound: Bytes) {
        self.partial = Some(bound);
    }
}

impl ApplyWorker<'_> {
    /// Whether the transaction may be applied now.
    pub(super) fn delivery(&self, header: &Header) -> Delivery {
        let point = TransactionPoint {
            origin: self.source.origin,
            commit_lsn: header.commit_lsn,
            commit_time: header.commit_time,
            vector: &header.vector,
        };
        let here = self.recent.node.identity.node;
        let lsn = header.vector.get(here);
        if !self.recent.own_commits.are_visible(lsn) {
            return Delivery::AwaitOrigin { origin: here, lsn };
        }
        let skew_us = i64::try_from(self.recent.node.config.clock_skew_max_ms).unwrap_or(i64::MAX);
        self.recent.node.applied.with_visible(|applied| {
            delivery::decide(&point, here, applied, now(), skew_us.saturating_mul(1000))
        })
    }

    /// Waits until the transaction may be applied. Only then is it known which duplicates the transaction had seen.
    pub(super) async fn await_delivery(&mut self, header: &mut Header) -> ApplyResult<()> {
        let mut visible = self.recent.node.applied.watch_visible();
        let origin = self.source.origin;
        loop {
            visible.borrow_and_update();
            match self.delivery(header) {
                Delivery::Deliver => {
                    self.recent.duplicates.complete(origin, header);
                    self.recent.node.activity.flowing(origin);
                    self.cursor.mark_deliverable(header.commit_lsn);
                    return Ok(());
                }
                Delivery::AlreadyApplied => {
                    return Err(anyhow!(
                        "cannot apply transaction {} of node {origin}: it was already applied",
                        header.commit_lsn
                    )
                    .into());
                }
                Delivery::AwaitOrigin { origin: cause, lsn }
                    if cause == self.recent.node.identity.node =>
                {
                    let recent = self.recent;
                    self.wait(recent.own_commits.wait_visible(&recent.node, lsn)).await?;
                }
                Delivery::AwaitOrigin { origin: cause, lsn } => {
                    self.recent.node.activity.waiting_for(origin, cause, lsn);
                    self.wait(async { visible.changed().await.map_err(Into::into) }).await?;
                }
                Delivery::AwaitClock { us } => {
                    let us = u64::try_from(us).unwrap_or(0);
                    self.wait(sleep(Duration::from_micros(us))).await?;
                }
                Delivery::ClockSkew { us } => {
                    self.recent.node.activity.clock_skew(origin, us);
                    self.recent.node.metrics.clock_skew_waits.inc();
                    self.wait(sleep(CLOCK_RECHECK)).await?;
                }
            }
        }
    }

    /// Waits for `event` or for an outcome, whichever comes first.
    pub(super) async fn wait(
        &mut self,
        event: impl Future<Output = Result<()>>,
    ) -> ApplyResult<()> {
        let busy = self.session.busy();
        let outcome = tokio::select! {
            biased;
            outcome = self.session.outcome(), if busy => outcome?,
            woken = event => return Ok(woken?),
        };
        self.handle_outcome(outcome)
    }

    /// Up to which commit time a transaction of this origin has certainly seen the writers of rows here, or wins.
    pub(super) fn seen_until(
        &self,
        history: &History,
        header: &Header,
        replaces: WriteScope,
    ) -> Timestamp {
        if self.source.is_restored {
            // The stream is in the order of the commit times, and the history does not cover the restored rows.
            return header.commit_time.plus_us(-1);
        }
        let (here, origin) = (self.recent.node.identity.node, self.source.origin);
        let mut bound = history.bound(here, origin, &header.vector, header.commit_time, replaces);
        if replaces == WriteScope::Part
            && let Some(earliest) = self.recent.branches.earliest_commit_time()
        {
            bound = bound.min(earliest.plus_us(-1));
        }
        if bound <= EARLIEST { Timestamp(i64::MIN) } else { bound }
    }
}

/// [`ApplyWorker::seen_until`] as SQL.
pub(super) fn sql_bound(bound: Timestamp) -> String {
    if bound <= EARLIEST { "-infinity".to_owned() } else { sql_time(bound) }
}

/// Before any commit.
const EARLIEST: Timestamp = Timestamp(0);

async fn sleep(duration: Duration) -> Result<()> {
    tokio::time::sleep(duration).await;
    Ok(())
}
