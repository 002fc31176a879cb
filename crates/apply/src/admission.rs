//! Holds back an endpoint transaction that may still become an orphan, and skips orphans.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::global::copy;
use synapsedb_replica::terms::{TermTracker, Verdict};
use synapsedb_spool::{Frame, SpoolError};

use super::session::Purpose;
use super::worker::{ApplyResult, ApplyWorker};

/// How long a transaction that was started while it was still arriving keeps its locks to wait for its verdict.
const EARLY_WAIT_MAX: Duration = Duration::from_secs(2);

impl ApplyWorker<'_> {
    /// Waits until the transaction that begins with `first` may be applied. Returns false if the caller must read the
    /// next frame instead, because the transaction was an orphan or a copy that needs no applying.
    pub(super) async fn admit(&mut self, first: &Frame) -> ApplyResult<bool> {
        match copy::gid_of(first) {
            Some(gid) => Box::pin(self.admit_copy(gid, first)).await,
            None => self.admit_unless_orphan(first).await,
        }
    }

    /// Returns false for an orphan, which has then been skipped. A transaction that is still arriving is checked
    /// later, by [`ApplyWorker::admit_early`].
    pub(super) async fn admit_unless_orphan(&mut self, first: &Frame) -> ApplyResult<bool> {
        let Some(lsn) = first.commit_lsn() else { return Ok(true) };
        if self.source.is_restored {
            self.cursor.admit(lsn);
        }
        if self.cursor.is_admitted(lsn) || self.feed.is_open()? {
            return Ok(true);
        }
        let last = first.is_last().then_some(first);
        let stamp = TermTracker::stamp(&self.source.spool, lsn, last).await?;
        let verdict = match self.recent.terms.verdict(&self.source.spool, lsn, stamp).await? {
            Verdict::Wait => Box::pin(self.await_verdict(lsn, stamp)).await?,
            decided => decided,
        };
        if verdict == Verdict::Skip {
            Box::pin(self.skip(first, &[])).await?;
        }
        self.cursor.admit(lsn);
        Ok(verdict == Verdict::Apply)
    }

    /// Checks a transaction that was started while it was still arriving and is now complete. Unless it may be
    /// applied, it is rolled back and read again.
    pub(super) async fn admit_early(&mut self, lsn: Lsn) -> ApplyResult<()> {
        let (terms, spool) = (&self.recent.terms, &self.source.spool);
        let stamp = TermTracker::stamp(spool, lsn, None).await?;
        let started = Instant::now();
        while !self.cursor.is_admitted(lsn) {
            let changed = terms.changed();
            match terms.verdict(spool, lsn, stamp).await? {
                Verdict::Apply => self.cursor.admit(lsn),
                Verdict::Wait if started.elapsed() < EARLY_WAIT_MAX => changed.await,
                Verdict::Wait | Verdict::Skip => return Err(SpoolError::Unfinished.into()),
            }
        }
        Ok(())
    }

    async fn await_verdict(&mut self, lsn: Lsn, stamp: Option<Epoch>) -> ApplyResult<Verdict> {
        self.send_run().await?;
        loop {
            let changed = self.recent.terms.changed();
            let verdict = self.recent.terms.verdict(&self.source.spool, lsn, stamp).await?;
            if verdict != Verdict::Wait {
                return Ok(verdict);
            }
            self.wait(async {
                changed.await;
                Ok(())
            })
            .await?;
        }
    }

    /// Commits only these statements in place of a transaction, so that the position advances.
    pub(super) async fn skip(&mut self, first: &Frame, statements: &[String]) -> ApplyResult<()> {
        let mut header =
            first.header().context("the first frame of a transaction has no header")?;
        self.send_run().await?;
        self.drain_pipeline().await?;
        self.begin(&mut header).await?;
        self.streamed = None;
        self.note_begin(&header);
        let mut is_last = first.is_last();
        while !is_last {
            is_last = self.feed.next().await?.is_last();
        }
        statements.iter().try_for_each(|sql| self.session.queue(sql, &[]))?;
        // The message makes the transaction visible to the publisher, which then counts it as seen.
        self.session.execute("ddl_done", &[], Purpose::Other)?;
        self.end().await?;
        self.drain_pipeline().await
    }
}
