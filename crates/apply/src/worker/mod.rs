//! The apply worker of one origin. It chooses how each transaction is applied, keeps the four ways of applying in
//! commit order, and recovers from failures.

mod admission;
mod copy;
mod parallel;
mod triggers;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_core::durability::Class;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::retry_limit::RetryLimit;
use synapsedb_spool::{Frame, Header};
use tokio::time::Instant;

use crate::catalog::Catalog;
use crate::failure::{ApplyError, ApplyResult, Failure};
use crate::fast_path::FastPath;
use crate::fast_path::streaming::is_unfinished;
use crate::input::Input;
use crate::parallel::Dispatcher;
use crate::pipeline::{Pipeline, connect};
use crate::read_waits::ReadWaits;
use crate::row_by_row::{AttemptOutcome, Constraints, PlanAge, Resolver};
use crate::runs::{Offer, RunWriter};
use crate::source::Source;
use triggers::DeferredTriggers;

/// How many bytes of statements may be buffered before they are sent.
const UNSENT_BYTES: usize = 64 << 10;

/// The task that applies the transactions of one origin.
pub(crate) struct ApplyWorker<'a> {
    recent: &'a Arc<RecentWrites>,
    source: &'a Source,
    waits: &'a ReadWaits,
    pipeline: Pipeline<'a>,
    catalog: Catalog,
    runs: RunWriter,
    parallel: Dispatcher,
    fast_path: FastPath,
    resolver: Resolver,
    triggers: DeferredTriggers,
    /// When the worker last resumed after waiting for a transaction.
    resumed: Instant,
}

impl<'a> ApplyWorker<'a> {
    /// Connects, acquires the replication origin and determines where to resume.
    pub(crate) async fn start(
        recent: &'a Arc<RecentWrites>,
        source: &'a Source,
        waits: &'a ReadWaits,
    ) -> Result<Self> {
        let mut session = connect::open_with_origin(recent, source).await?;
        let position = connect::resume_position(recent, source, &mut session).await?;
        recent.node.activity.lane_starts(source.origin);
        let check = connect::version_check(recent, source, &mut session).await?;
        let mut worker = Self {
            recent,
            source,
            waits,
            pipeline: Pipeline::new(recent, source, session, Input::new(recent, source, position)),
            catalog: Catalog::new(check),
            runs: RunWriter::default(),
            parallel: Dispatcher::default(),
            fast_path: FastPath::default(),
            resolver: Resolver::default(),
            triggers: DeferredTriggers::default(),
            resumed: Instant::now(),
        };
        worker.prepare().await?;
        Ok(worker)
    }

    /// Drops the procedures of this origin, and prepares the statements that every apply worker needs.
    async fn prepare(&mut self) -> Result<()> {
        connect::drop_procedures(&mut self.pipeline.session, self.source).await?;
        self.triggers.check(&mut self.pipeline.session).await?;
        self.pipeline.prepare_statements(|_| true)
    }

    /// Drops all plans, procedures and prepared statements, which accumulate with each DDL statement.
    async fn drop_plans(&mut self) -> ApplyResult<()> {
        self.pipeline.drain().await?;
        self.pipeline.session.query("deallocate all").await?;
        self.pipeline.plans.clear();
        self.runs.clear();
        self.parallel.clear_statements();
        Ok(self.prepare().await?)
    }

    /// Whether this apply worker has applied anything since it was started.
    pub(crate) fn applied_any(&self) -> bool {
        self.pipeline.applied_any()
    }

    pub(crate) fn retry_limit(&mut self) -> &mut RetryLimit {
        &mut self.pipeline.retry_limit
    }

    /// Sends the run or the parallel group that is being collected. At most one of them exists.
    async fn send_collected(&mut self) -> ApplyResult<()> {
        self.parallel.send(&mut self.pipeline).await?;
        self.runs.send(&mut self.pipeline).await
    }

    /// Sends the collected transactions, and waits until nothing is in flight.
    async fn flush(&mut self) -> ApplyResult<()> {
        self.send_collected().await?;
        self.pipeline.drain().await
    }

    /// Applies until a transaction fails that cannot be applied in any way now.
    ///
    /// # Errors
    /// The connection is lost or the spool cannot be read.
    pub(crate) async fn follow(&mut self) -> Result<Failure> {
        loop {
            let step = match self.step().await {
                Err(ApplyError::Failed(failure)) => self.handle_failure(*failure).await,
                Err(error) if is_unfinished(&error) => self.recover().await,
                step => step,
            };
            match step {
                Ok(()) => {}
                Err(ApplyError::Failed(failure)) => return Ok(*failure),
                Err(ApplyError::Broken(error)) => return Err(error),
            }
        }
    }

    /// Applies a failed transaction row by row. A failed run is first repeated without groups, so that the failed
    /// transaction is the first that is not applied.
    async fn handle_failure(&mut self, failure: Failure) -> ApplyResult<()> {
        if self.pipeline.is_parallel() {
            tracing::debug!(origin = %self.source.origin, lsn = %failure.commit_lsn,
                "falling back to serial apply: {}", failure.text());
            self.parallel.fall_back(&mut self.pipeline);
            return self.recover().await;
        }
        let skipped = self.runs.last_skipped();
        let must_wait = failure.must_wait() && !self.pipeline.exceeds_retry_limit(&failure);
        if skipped > self.recent.node.applied.visible().get(self.source.origin)
            || failure.run
                && !self.runs.mode().is_ungrouped(failure.commit_lsn)
                && (!must_wait || failure.is_lock_wait())
        {
            let through = self.pipeline.input.sent().max(skipped);
            self.recover().await?;
            self.runs.mode().ungroup_through(through);
            return Ok(());
        }
        if must_wait {
            return Err(ApplyError::Failed(Box::new(failure)));
        }
        if failure.run && !failure.is_conflict() && self.runs.mode().run_failed() {
            tracing::warn!(origin = %self.source.origin,
                "too many runs have failed; applying transactions individually from now on: {}", failure.text());
        }
        self.recover().await?;
        tracing::debug!(origin = %self.source.origin, lsn = %failure.commit_lsn,
            "applying a transaction row by row: {}", failure.text());
        self.apply_row_by_row(None).await
    }

    /// Abandons the transactions in flight, and returns to the first transaction that was not applied. The
    /// session's progress is exact, because a failed commit would have ended the session.
    async fn recover(&mut self) -> ApplyResult<()> {
        let unprepared = self.pipeline.abort().await?;
        self.runs.abort(&unprepared);
        self.parallel.abort();
        self.fast_path = FastPath::default();
        let position =
            connect::resume_position(self.recent, self.source, &mut self.pipeline.session).await?;
        self.pipeline.input.rewind(position);
        Ok(())
    }

    async fn step(&mut self) -> ApplyResult<()> {
        let frame = self.next_frame().await?;
        if !self.admit(&frame).await? {
            return Ok(());
        }
        let has_tables = self.pipeline.classify(&frame);
        self.notice_catalog().await?;
        self.check_deferred_triggers().await?;
        if (self.triggers.exist() || self.resolver.expects_conflict(frame.is_last()))
            && frame.is_first()
            && self.pipeline.input.is_between_transactions()
        {
            self.flush().await?;
            if self.pipeline.input.feed().is_open()?
                || frame.commit_lsn().is_some_and(|lsn| !self.pipeline.input.is_admitted(lsn))
            {
                // Only a complete transaction can be applied row by row.
                self.recover().await?;
                return self.apply_row_by_row(None).await;
            }
            return self.apply_row_by_row(Some(frame)).await;
        }
        if self.prefers_parallel(&frame, has_tables)
            && Box::pin(self.offer_parallel(&frame)).await?
        {
            return Ok(());
        }
        if self.pipeline.is_parallel() {
            self.flush().await?;
        }
        if has_tables {
            match self.runs.offer(&mut self.pipeline, &frame).await? {
                Offer::Taken => return Ok(()),
                Offer::Declined => {}
                Offer::CacheFull => self.drop_plans().await?,
            }
        }
        self.runs.send(&mut self.pipeline).await?;
        if let Some(mut header) = frame.header() {
            self.begin(&mut header).await?;
        }
        for message in frame.messages() {
            self.fast_path.message(&mut self.pipeline, &mut self.catalog, message).await?;
            self.pipeline.session.drain_to(UNSENT_BYTES).await?;
            if self.pipeline.session.failing() {
                return Err(self.pipeline.failure());
            }
        }
        if frame.is_last() {
            self.fast_path.end(&mut self.pipeline).await?;
        }
        Ok(())
    }

    /// Like [`Pipeline::notice_change`], but first waits for the transactions in flight. If one of them fails, the
    /// change must remain unnoticed, so that the next call invalidates the plans.
    async fn notice_catalog(&mut self) -> ApplyResult<()> {
        if self.pipeline.input.is_between_transactions() && self.pipeline.catalog_has_changed() {
            self.flush().await?;
            self.pipeline.notice_change();
            self.triggers.schedule_check();
        }
        Ok(())
    }

    async fn check_deferred_triggers(&mut self) -> ApplyResult<()> {
        if self.pipeline.input.is_between_transactions() && self.triggers.is_check_due() {
            self.flush().await?;
            self.triggers.check(&mut self.pipeline.session).await?;
        }
        Ok(())
    }

    /// Waits for the next frame, and meanwhile handles outcomes and retries.
    async fn next_frame(&mut self) -> ApplyResult<Frame> {
        loop {
            while let Some(outcome) = self.pipeline.session.known_outcome() {
                self.pipeline.handle_outcome(outcome)?;
            }
            if self.pipeline.input.is_between_transactions()
                && self.recent.retries.has_any(self.source.origin)
            {
                // The retry stays queued if a transaction in flight fails.
                self.flush().await?;
                if let Some(retry) = self.recent.retries.take(self.source.origin) {
                    self.resolver.retry(&mut self.pipeline, &mut self.catalog, retry).await?;
                }
            }
            self.pipeline.poll_pool().await?;
            self.pipeline.make_room().await?;
            if let Some(frame) = self.pipeline.input.feed().try_next()? {
                return Ok(frame);
            }
            // No further transaction is available, so the collected ones are sent without waiting for more.
            self.send_collected().await?;
            self.let_transactions_gather().await?;
            let busy = self.pipeline.session.busy();
            tokio::select! {
                biased;
                outcome = self.pipeline.session.outcome(), if busy => {
                    let outcome = outcome?;
                    self.pipeline.handle_outcome(outcome)?;
                }
                event = self.pipeline.pool.next_event() => self.pipeline.handle_pool_event(event?),
                () = self.recent.retries.wait(self.source.origin),
                    if self.pipeline.input.is_between_transactions() => {}
                frame = self.pipeline.input.feed().next() => {
                    self.resumed = Instant::now();
                    return Ok(frame?);
                }
            }
        }
    }

    /// Waits briefly so that transactions accumulate and can be applied in groups. An origin whose commits wait for a
    /// quorum sends each transaction immediately, but those commits do not wait for the apply. There is no delay if the
    /// stream is idle, if votes may be waiting for the stream, or if a transaction is waiting for it.
    async fn let_transactions_gather(&mut self) -> ApplyResult<()> {
        let node = &self.recent.node;
        let until = self.resumed + Duration::from_millis(node.config.gather_max_ms);
        if self.pipeline.input.is_between_transactions()
            && node.activity.awaited(self.source.origin) == Class::Quorum
            && !self.recent.branches.are_in_use()
        {
            while Instant::now() < until {
                let awaited =
                    node.applied.awaited_after(self.source.origin, self.pipeline.input.sent());
                if self.pipeline.wait(tokio::time::timeout_at(until, awaited)).await?.is_some() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Waits until the transaction may be applied, and starts it on the fast path.
    async fn begin(&mut self, header: &mut Header) -> ApplyResult<()> {
        // This also keeps the transactions of a run, and hence of a group, consecutive.
        assert!(self.runs.is_empty(), "a transaction must not overtake the run that precedes it");
        if self.pipeline.plans.is_overgrown() {
            self.drop_plans().await?;
        }
        self.pipeline.renew_plans().await?;
        self.pipeline.await_delivery(header).await?;
        // A dependency of the transaction may have changed a table.
        self.notice_catalog().await?;
        self.catalog.expire_skipped_checks(&mut self.pipeline.plans);
        self.runs.mode().mark_started();
        self.pipeline.input.open(header);
        self.catalog.begin(&mut self.pipeline);
        self.fast_path.begin(&mut self.pipeline, header)
    }

    /// Applies the first transaction that was not applied. Its first frame may have been read.
    async fn apply_row_by_row(&mut self, mut first: Option<Frame>) -> ApplyResult<()> {
        self.recent.node.metrics.slow_transactions.inc();
        let (mut plans, mut constraints) = (PlanAge::Cached, Constraints::Deferred);
        self.resolver.local_writes().enable();
        loop {
            let frame = match first.take() {
                Some(frame) => frame,
                None => self.pipeline.input.feed().next().await?,
            };
            let mut header = frame
                .header()
                .context("the next frame in the spool does not begin a transaction")?;
            if !Box::pin(self.admit(&frame)).await? {
                return Ok(());
            }
            self.pipeline.await_delivery(&mut header).await?;
            // A dependency of the transaction may have changed a table.
            self.pipeline.notice_change();
            let Self { pipeline, catalog, runs, resolver, .. } = self;
            assert!(runs.is_empty(), "a transaction must not overtake the run that precedes it");
            let (is_large, unchecked) = (!frame.is_last(), catalog.unchecked_tables());
            match resolver.attempt(pipeline, catalog, frame, &header, plans, constraints).await? {
                AttemptOutcome::Applied => {
                    self.runs.mode().mark_started();
                    self.pipeline.committed(header.commit_lsn);
                    return Ok(());
                }
                AttemptOutcome::AwaitsLosers => {
                    self.pipeline.roll_back().await?;
                    self.recover().await?;
                    self.resolver.losers().wait(self.recent, header.commit_lsn).await;
                }
                AttemptOutcome::NeedsLocalWrites => {
                    self.pipeline.run_required("rollback", &[]).await?;
                    self.resolver.local_writes().commit(&mut self.pipeline).await?;
                    self.recover().await?;
                }
                AttemptOutcome::RetryWithFreshPlans => {
                    self.pipeline.roll_back().await?;
                    self.recover().await?;
                    self.pipeline.plans.invalidate();
                    if is_large && self.catalog.unchecked_tables() > unchecked {
                        // Without the check that has failed, the fast path can write the rows in batches.
                        return Ok(());
                    }
                    plans = PlanAge::Fresh;
                }
                AttemptOutcome::CommitFailed(error) => {
                    self.pipeline.roll_back().await?;
                    self.recover().await?;
                    if matches!(constraints, Constraints::Immediate) {
                        return Err(error);
                    }
                    constraints = Constraints::Immediate;
                }
            }
        }
    }
}
