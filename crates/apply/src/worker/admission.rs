//! Holds back an endpoint transaction that may still become an orphan, and skips orphans.

use anyhow::Context as _;
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::global::copy;
use synapsedb_replica::terms::{TermTracker, Verdict};
use synapsedb_spool::Frame;

use super::ApplyWorker;
use crate::failure::ApplyResult;
use crate::session::Purpose;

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
    /// later, by [`Input::admit_early`].
    pub(super) async fn admit_unless_orphan(&mut self, first: &Frame) -> ApplyResult<bool> {
        let Some(lsn) = first.commit_lsn() else { return Ok(true) };
        if self.source.is_restored {
            self.pipeline.input.admit(lsn);
        }
        if self.pipeline.input.is_admitted(lsn) || self.pipeline.input.feed().is_open()? {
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
        self.pipeline.input.admit(lsn);
        Ok(verdict == Verdict::Apply)
    }

    async fn await_verdict(&mut self, lsn: Lsn, stamp: Option<Epoch>) -> ApplyResult<Verdict> {
        self.send_collected().await?;
        loop {
            let changed = self.recent.terms.changed();
            let verdict = self.recent.terms.verdict(&self.source.spool, lsn, stamp).await?;
            if verdict != Verdict::Wait {
                return Ok(verdict);
            }
            self.pipeline.wait(changed).await?;
        }
    }

    /// Commits only these statements in place of a transaction, so that the position advances.
    pub(super) async fn skip(&mut self, first: &Frame, statements: &[String]) -> ApplyResult<()> {
        let mut header =
            first.header().context("the first frame of a transaction has no header")?;
        self.flush().await?;
        self.begin(&mut header).await?;
        self.fast_path.record_commit(&self.pipeline, &header);
        let mut is_last = first.is_last();
        while !is_last {
            is_last = self.pipeline.input.feed().next().await?.is_last();
        }
        statements.iter().try_for_each(|sql| self.pipeline.session.queue(sql, &[]))?;
        // The message makes the transaction visible to the publisher, which then counts it as seen.
        self.pipeline.session.execute("ddl_done", &[], Purpose::Other)?;
        self.fast_path.end(&mut self.pipeline).await?;
        self.pipeline.drain().await
    }
}
