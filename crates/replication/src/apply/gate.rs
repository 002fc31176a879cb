//! When a transaction may be applied here: after its causes, and not before its time; and the times as SQL.

use std::time::Duration;

use anyhow::{Result, anyhow};
use synapsedb_core::delivery::{self, Delivery, TransactionPoint};
use synapsedb_core::history::{History, Replaces};
use synapsedb_core::time::Timestamp;

use super::lane::{Lane, Step};
use crate::spool::Header;
use crate::this_node::clock::now;
use crate::this_node::clock::sql_time;

/// How often a lane that waits for a wrong clock looks again.
const CLOCK_RECHECK: Duration = Duration::from_millis(100);

impl Lane<'_> {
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

    pub(super) async fn gate(&mut self, header: &Header) -> Step<()> {
        let mut visible = self.recent.node.applied.watch_visible();
        let origin = self.source.origin;
        loop {
            visible.borrow_and_update();
            match self.delivery(header) {
                Delivery::Deliver => {
                    self.recent.node.board.flowing(origin);
                    return Ok(());
                }
                Delivery::AlreadyApplied => {
                    return Err(anyhow!(
                        "transaction {} of node {origin} is offered again after it was applied",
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
                    self.recent.node.board.waiting_for(origin, cause, lsn);
                    self.wait(async { visible.changed().await.map_err(Into::into) }).await?;
                }
                Delivery::AwaitClock { us } => {
                    let us = u64::try_from(us).unwrap_or(0);
                    self.wait(sleep(Duration::from_micros(us))).await?;
                }
                Delivery::ClockSkew { us } => {
                    self.recent.node.board.clock_skew(origin, us);
                    self.recent.node.metrics.clock_skew_waits.inc();
                    self.wait(sleep(CLOCK_RECHECK)).await?;
                }
            }
        }
    }

    /// Waits for `event` or for an outcome, whichever comes first.
    pub(super) async fn wait(&mut self, event: impl Future<Output = Result<()>>) -> Step<()> {
        let busy = self.session.busy();
        let outcome = tokio::select! {
            biased;
            outcome = self.session.outcome(), if busy => outcome?,
            woken = event => return Ok(woken?),
        };
        self.settle(outcome)
    }
}

async fn sleep(duration: Duration) -> Result<()> {
    tokio::time::sleep(duration).await;
    Ok(())
}

impl Lane<'_> {
    /// Up to which commit time a transaction of this origin has certainly seen the writers of rows here, or wins.
    pub(super) fn seen_until(
        &self,
        history: &History,
        header: &Header,
        replaces: Replaces,
    ) -> Timestamp {
        let (here, origin) = (self.recent.node.identity.node, self.source.origin);
        let bound = history.bound(here, origin, &header.vector, header.commit_time, replaces);
        if bound <= EARLIEST { Timestamp(i64::MIN) } else { bound }
    }
}

/// [`Lane::seen_until`] as SQL.
pub(super) fn sql_bound(bound: Timestamp) -> String {
    if bound <= EARLIEST { "-infinity".to_owned() } else { sql_time(bound) }
}

/// Before any commit.
const EARLIEST: Timestamp = Timestamp(0);
