//! Decides whether a transaction may be applied: it is not an orphan, its dependencies are applied (causal order), and
//! the local clock has passed its commit timestamp (commit wait). Also computes which writes a transaction has seen.

use std::time::{Duration, Instant};

use synapsedb_core::delivery::{self, Delivery, TransactionPoint};
use synapsedb_core::history::{History, WriteScope};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_replica::terms::{TermTracker, Verdict};
use synapsedb_replica::this_node::clock::{now, sql_time};
use synapsedb_spool::{Header, SpoolError};

use super::{Input, history_writer};
use crate::failure::ApplyResult;

/// How long a transaction that was started while it was still arriving keeps its locks to wait for its verdict.
const EARLY_WAIT_MAX: Duration = Duration::from_secs(2);

impl Input<'_> {
    /// Checks a transaction that was started while it was still arriving and is now complete. Unless it may be
    /// applied, it is rolled back and read again.
    pub(crate) async fn admit_early(&mut self, lsn: Lsn) -> ApplyResult<()> {
        let (terms, spool) = (&self.recent.terms, &self.source.spool);
        let stamp = TermTracker::stamp(spool, lsn, None).await?;
        let started = Instant::now();
        while !self.is_admitted(lsn) {
            let changed = terms.changed();
            match terms.verdict(spool, lsn, stamp).await? {
                Verdict::Apply => self.admit(lsn),
                Verdict::Wait if started.elapsed() < EARLY_WAIT_MAX => changed.await,
                Verdict::Wait | Verdict::Skip => return Err(SpoolError::Unfinished.into()),
            }
        }
        Ok(())
    }

    /// Whether the transaction may be started without a wait. If so, it counts as started.
    pub(crate) fn try_deliver(&self, header: &Header) -> bool {
        self.delivery(header) == Delivery::Deliver
            && self.recent.terms.snapshot_limit.try_start(self.source.origin, header.commit_lsn)
    }

    /// Whether the transaction may be applied now.
    pub(crate) fn delivery(&self, header: &Header) -> Delivery {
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

    /// The commit time up to which a transaction has certainly seen the writers of local rows, or wins against them.
    pub(crate) fn seen_until(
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

    /// The commit time up to which a truncate had seen every writer. Unlike a row change, it does not win against an
    /// older write that it had not seen.
    pub(crate) fn truncate_bound(&self, header: &Header) -> Timestamp {
        let history = self.recent.history();
        let bound = self.seen_until(&history, header, WriteScope::Row);
        let unseen = history.earliest_unseen(&history_writer(self.source.origin, header));
        unseen.map_or(bound, |unseen| bound.min(unseen.plus_us(-1)))
    }

    /// Whether the open transaction had seen everything that is known to be written here.
    pub(crate) fn has_seen_all(&self) -> bool {
        self.writer().is_some_and(|writer| self.recent.history().has_seen_all(&writer))
    }
}

/// [`Input::seen_until`] as SQL.
pub(crate) fn sql_bound(bound: Timestamp) -> String {
    if bound <= EARLIEST { "-infinity".to_owned() } else { sql_time(bound) }
}

/// A timestamp that precedes every commit.
const EARLIEST: Timestamp = Timestamp(0);
