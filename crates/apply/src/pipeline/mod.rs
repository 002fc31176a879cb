//! Tracks the transactions that an apply worker has sent to the server, and reports their outcomes to the node.

pub(crate) mod blockers;
pub(crate) mod connect;
mod parallel;
pub(crate) mod run_timer;
pub(crate) mod wal_flusher;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use bytes::Bytes;
use synapsedb_core::delivery::Delivery;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::global::branches::CopyClaim;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::retry_limit::RetryLimit;
use synapsedb_replica::this_node::background_ddl::StatementKey;
use synapsedb_replica::writer_settings::WriterSettings;
use synapsedb_replica::{queries, user_message};
use synapsedb_spool::{Frame, Header};
use tokio::time::sleep;

use crate::failure::{ApplyError, ApplyResult, Cause, ChangeError, ChangeResult, Failure};
use crate::input::Input;
use crate::plan::cache::PlanCache;
use crate::pool::WorkerPool;
use crate::session::{ApplySession, Outcome, Parameter, Purpose, StatementResult};
use crate::source::Source;
use blockers::{BlockerWatch, Waiter};
use run_timer::RunTimer;
use wal_flusher::WalFlusher;

/// The statements that every apply worker needs.
const STATEMENTS: &[(&str, &str)] = &[
    ("share_definitions", include_str!("../sql/share_definitions.sql")),
    ("begin", include_str!("../sql/begin_apply.sql")),
    ("end", include_str!("../sql/end_apply.sql")),
    ("end_first", include_str!("../sql/end_first.sql")),
    ("table", include_str!("../sql/replica_table.sql")),
    ("keys", queries::TABLE_KEYS),
    ("skip_rows", include_str!("../sql/skip_rows.sql")),
    ("keyless_indexes", queries::KEYLESS_INDEXES),
    ("foreign_keys", queries::TABLE_FOREIGN_KEYS),
    ("ddl", include_str!("sql/call_run_ddl.sql")),
    ("ddl_done", include_str!("sql/ddl_done.sql")),
    ("begin_block", "begin"),
    ("commit_block", "commit"),
    ("copy_prepared", include_str!("sql/copy_prepared.sql")),
    ("copy_recorded", include_str!("sql/copy_recorded.sql")),
    ("record_copy", include_str!("sql/record_copy.sql")),
    ("limit", include_str!("../sql/limit_statements.sql")),
];

/// How often a transaction that waits because of clock skew is checked again.
const CLOCK_RECHECK: Duration = Duration::from_millis(100);

/// Connects an input to a session. Every way of applying a transaction sends its statements through the pipeline.
pub(crate) struct Pipeline<'a> {
    pub(crate) recent: &'a Arc<RecentWrites>,
    pub(crate) source: &'a Source,
    pub(crate) input: Input<'a>,
    pub(crate) session: ApplySession,
    pub(crate) pool: WorkerPool,
    is_parallel: bool,
    /// The plans whose statements are prepared in the session.
    pub(crate) plans: PlanCache,
    pub(crate) flusher: WalFlusher,
    pub(crate) retry_limit: RetryLimit,
    pub(crate) run_timer: RunTimer,
    /// The command tags of the open transaction's DDL statements.
    ddl_tags: Vec<String>,
    /// The copy of a global transaction that is being applied like any other transaction.
    copy: Option<(Lsn, CopyClaim)>,
    applied_any: bool,
    /// The commit LSN of the last probe that was read.
    last_probe: Option<Lsn>,
    /// The commit LSN of the last transaction that runs no statement on a user's table.
    last_without_tables: Option<Lsn>,
}

impl<'a> Pipeline<'a> {
    pub(crate) fn new(
        recent: &'a Arc<RecentWrites>,
        source: &'a Source,
        session: ApplySession,
        input: Input<'a>,
    ) -> Self {
        Self {
            recent,
            source,
            input,
            session,
            pool: WorkerPool::default(),
            is_parallel: false,
            plans: PlanCache::new(),
            flusher: WalFlusher::default(),
            retry_limit: RetryLimit::default(),
            run_timer: RunTimer::default(),
            ddl_tags: Vec::new(),
            copy: None,
            applied_any: false,
            last_probe: None,
            last_without_tables: None,
        }
    }

    /// Prepares those of [`STATEMENTS`] whose names are selected.
    pub(crate) fn prepare_statements(&mut self, selects: impl Fn(&str) -> bool) -> Result<()> {
        for (name, sql) in STATEMENTS.iter().filter(|(name, _)| selects(name)) {
            match *name {
                // Parsing this statement takes the definition lock, whose holder can be waiting for a probe.
                "share_definitions" => self.session.prepare_lazily(name, sql),
                _ => self.session.prepare(name, sql)?,
            }
        }
        Ok(())
    }

    /// Discards the transactions in flight, and returns the names of the statements that were not prepared.
    pub(crate) async fn abort(&mut self) -> ApplyResult<Vec<String>> {
        self.abort_parallel().await?;
        let unprepared = self.session.reset().await?;
        self.run_timer = RunTimer::default();
        self.plans.evict_statements(&unprepared);
        self.input.close();
        self.plans.begin();
        self.prepare_statements(|name| unprepared.iter().any(|statement| statement == name))?;
        Ok(unprepared)
    }

    /// Records what kind of transaction a frame begins, and returns whether it can affect users' tables.
    pub(crate) fn classify(&mut self, frame: &Frame) -> bool {
        let is_probe = frame.message_slices().next().is_some_and(is_probe_relation);
        if is_probe {
            self.last_probe = frame.commit_lsn();
        }
        let has_tables = !is_probe && !has_only_messages(frame);
        if !has_tables {
            self.last_without_tables = frame.commit_lsn();
        }
        has_tables
    }

    /// Resets the state for a new transaction.
    pub(crate) fn begin(&mut self) {
        self.ddl_tags.clear();
        self.plans.begin();
    }

    /// Records a DDL statement of the open transaction, and returns its index.
    pub(crate) fn push_ddl(&mut self, tag: &str) -> usize {
        self.ddl_tags.push(tag.to_owned());
        self.ddl_tags.len() - 1
    }

    /// Records that the open transaction has been committed synchronously.
    pub(crate) fn committed(&mut self, commit_lsn: Lsn) {
        self.input.close();
        self.input.advance(commit_lsn);
        self.applied(commit_lsn, 1, 0);
    }

    pub(crate) fn applied_any(&self) -> bool {
        self.applied_any
    }

    /// Holds the claim on a global transaction until its copy at this LSN has committed.
    pub(crate) fn set_copy(&mut self, copy: Option<(Lsn, CopyClaim)>) {
        self.copy = copy;
    }

    pub(crate) fn is_copy(&self, lsn: Lsn) -> bool {
        self.copy.as_ref().is_some_and(|(copy, _)| *copy == lsn)
    }

    /// Runs a prepared query in the open transaction, and waits for its rows.
    pub(crate) async fn lookup(
        &mut self,
        name: &str,
        parameters: &[Parameter<'_>],
    ) -> ApplyResult<Vec<Vec<Option<Bytes>>>> {
        self.session.lookup(name, parameters).await?.ok_or_else(|| self.failure())
    }

    /// Like [`Self::lookup`], but cancels the clients whose locks delay the transaction for too long. `number`
    /// distinguishes the statement from the others of the transaction.
    pub(crate) async fn await_locks(
        &mut self,
        number: usize,
        name: &str,
        parameters: &[Parameter<'_>],
    ) -> ApplyResult<()> {
        let statement = StatementKey { commit_lsn: self.input.current(), number };
        let waiter = Waiter::Worker(self.session.pid);
        let blockers = BlockerWatch::new(self.recent, self.source.origin, statement, waiter);
        blockers.during(self.lookup(name, parameters)).await.map(drop)
    }

    /// Rolls back a transaction block in which a statement may have failed.
    pub(crate) async fn roll_back(&mut self) -> ApplyResult<()> {
        self.session.reset().await?;
        self.run_required("rollback", &[]).await.map(drop)
    }

    /// See [`WalFlusher::await_decoded`].
    pub(crate) async fn await_decoded(&mut self) -> Result<()> {
        self.flusher.await_decoded(self.recent).await
    }

    /// Periodically discards the server's query plans, which may scan a table that has since become large.
    pub(crate) async fn renew_plans(&mut self) -> ApplyResult<()> {
        if self.plans.is_replan_due() {
            self.drain().await?;
            self.session.query("discard plans").await?;
            self.plans.renewed();
        }
        Ok(())
    }

    /// Waits for everything that is in flight. The session then holds the replication origin.
    pub(crate) async fn drain(&mut self) -> ApplyResult<()> {
        self.end_parallel().await?;
        while self.session.busy() {
            let outcome = self.session.outcome().await?;
            self.handle_outcome(outcome)?;
        }
        Ok(())
    }

    /// Whether the transaction must take the definition lock. A transaction that uses no user table does not, because
    /// DDL that holds the lock can be waiting for a probe or a marker.
    pub(crate) fn needs_definition_lock(&self, commit_lsn: Lsn) -> bool {
        self.last_without_tables != Some(commit_lsn)
    }

    /// Whether a table or a policy has changed since the plans were last invalidated.
    pub(crate) fn catalog_has_changed(&self) -> bool {
        !self.plans.is_current(self.recent.catalog())
    }

    /// Invalidates the plans if any session has changed a table or a policy.
    pub(crate) fn notice_change(&mut self) {
        if self.plans.notice(self.recent.catalog()) {
            self.plans.invalidate();
        }
    }

    /// Waits for outcomes while the pipeline is full.
    pub(crate) async fn make_room(&mut self) -> ApplyResult<()> {
        let config = &self.recent.node.config;
        while self.input.is_between_transactions()
            && (self.session.in_flight() >= config.apply_window.max(1)
                || self.session.unsent_bytes() > config.apply_window_bytes)
        {
            let outcome = self.session.outcome().await?;
            self.handle_outcome(outcome)?;
        }
        Ok(())
    }

    pub(crate) fn handle_outcome(&mut self, outcome: Outcome) -> ApplyResult<()> {
        match outcome.error {
            None => {
                self.input.enable_streaming();
                self.run_timer.committed(outcome.commit_lsn, outcome.transactions);
                self.applied(outcome.commit_lsn, outcome.transactions, outcome.ineffective);
                Ok(())
            }
            Some(error) => {
                let is_one_of_many = outcome.transactions > 1;
                Err(self.failed(outcome.commit_lsn, error, outcome.failed_ddl, is_one_of_many))
            }
        }
    }

    /// Records the GID in the open transaction, if the transaction is a copy of a global transaction.
    pub(crate) fn record_copy(&mut self, header: &Header) -> ApplyResult<()> {
        let Some((_, claim)) = self.copy.as_ref().filter(|(lsn, _)| *lsn == header.commit_lsn)
        else {
            return Ok(());
        };
        let gid = claim.gid().to_string();
        self.session.execute("record_copy", &[Parameter::Text(gid.as_bytes())], Purpose::Other)?;
        if claim.is_released() {
            // The vote was durable, so the transaction that replaces it must be durable too.
            self.session
                .queue("select pg_catalog.set_config('synchronous_commit', 'local', true)", &[])?;
        }
        Ok(())
    }

    /// Waits until the transaction may be applied. Only then is it known which duplicates the transaction had seen.
    pub(crate) async fn await_delivery(&mut self, header: &mut Header) -> ApplyResult<()> {
        let mut visible = self.recent.node.applied.watch_visible();
        let (origin, limit) = (self.source.origin, &self.recent.terms.snapshot_limit);
        loop {
            visible.borrow_and_update();
            match self.input.delivery(header) {
                Delivery::Deliver if !limit.try_start(origin, header.commit_lsn) => {
                    self.wait(limit.allowed(origin, header.commit_lsn)).await?;
                }
                Delivery::Deliver => {
                    self.recent.duplicates.complete(origin, header);
                    self.recent.node.activity.flowing(origin);
                    self.input.mark_deliverable(header.commit_lsn);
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
                    let visible = self.recent.own_commits.wait_visible(&self.recent.node, lsn);
                    self.wait(visible).await?.transpose()?;
                }
                Delivery::AwaitOrigin { origin: cause, lsn } => {
                    self.recent.node.activity.waiting_for(origin, cause, lsn);
                    if self.recent.node.has_shard_owners() {
                        self.recent.node.applied.expedite([(cause, lsn)]);
                    }
                    self.wait(visible.changed()).await?.transpose()?;
                }
                Delivery::AwaitClock { us } => {
                    let us = u64::try_from(us).unwrap_or(0);
                    self.await_clock(Duration::from_micros(us)).await?;
                }
                Delivery::ClockSkew { us } => {
                    self.recent.node.activity.clock_skew(origin, us);
                    self.recent.node.metrics.clock_skew_waits.inc();
                    self.await_clock(CLOCK_RECHECK).await?;
                }
            }
        }
    }

    /// Waits for `event` or for an outcome, whichever comes first.
    pub(crate) async fn wait<T>(
        &mut self,
        event: impl Future<Output = T>,
    ) -> ApplyResult<Option<T>> {
        let busy = self.session.busy();
        let outcome = tokio::select! {
            biased;
            outcome = self.session.outcome(), if busy => outcome?,
            ended = self.pool.next_event() => {
                self.handle_pool_event(ended?);
                return Ok(None);
            }
            output = event => return Ok(Some(output)),
        };
        self.handle_outcome(outcome).map(|()| None)
    }

    /// The error of the first transaction that has failed, which can be the open transaction.
    pub(crate) fn failure(&mut self) -> ApplyError {
        while let Some(outcome) = self.session.known_outcome() {
            if let Err(error) = self.handle_outcome(outcome) {
                return error;
            }
        }
        match self.session.take_open_failure() {
            Some((error, failed_ddl)) => {
                self.failed(self.input.current(), error, failed_ddl, false)
            }
            None => ApplyError::Broken(anyhow!(
                "a transaction failed, but the server reported no error"
            )),
        }
    }

    /// See [`RetryLimit::is_exceeded`].
    pub(crate) fn exceeds_retry_limit(&mut self, failure: &Failure) -> bool {
        let applied = self.recent.node.applied.visible().get(self.source.origin);
        failure
            .server_error()
            .is_some_and(|error| self.retry_limit.is_exceeded(error, applied, Instant::now()))
    }

    /// Attributes an error to the current change once the transaction has been retried long enough.
    pub(crate) fn limit_retries(&mut self, error: ChangeError) -> ChangeError {
        if let ChangeError::Transaction(ApplyError::Failed(failure)) = &error
            && self.exceeds_retry_limit(failure)
        {
            return ChangeError::rejected(failure);
        }
        error
    }

    /// [`ApplySession::run_required`] for the current transaction.
    pub(crate) async fn run_required(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ApplyResult<StatementResult> {
        self.session.run_required(self.input.current(), sql, parameters).await
    }

    /// [`ApplySession::run_for_change`] for the current transaction.
    pub(crate) async fn query(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<StatementResult> {
        self.session.run_for_change(self.input.current(), sql, parameters).await
    }

    /// Adopts a writer's settings, or emits a user's message again. No rows may be waiting to be sent.
    pub(crate) fn logical_message(&mut self, raw: &[u8]) -> anyhow::Result<()> {
        if let Some(settings) = WriterSettings::decode(raw) {
            self.plans.adopt(settings);
        }
        let Some((prefix, content)) = user_message::decode(raw) else { return Ok(()) };
        let parameters = [prefix, &content].map(|text| Parameter::Text(text.as_bytes()));
        self.session.queue(user_message::EMIT, &parameters)
    }

    async fn await_clock(&mut self, duration: Duration) -> ApplyResult<()> {
        self.recent.node.activity.waiting_for_clock(self.source.origin, Instant::now() + duration);
        self.wait(sleep(duration)).await.map(drop)
    }

    /// Reports that the origin is applied through `lsn`. `ineffective` counts the changes that affected no row.
    fn applied(&mut self, lsn: Lsn, transactions: u64, ineffective: u64) {
        let (node, origin) = (&self.recent.node, self.source.origin);
        self.applied_any = true;
        node.applied.advance(origin, lsn);
        if transactions > 1 || self.last_probe != Some(lsn) {
            node.writes.report();
        }
        node.activity.applied(origin, lsn);
        node.metrics.applied(transactions, ineffective);
        if let Some((_, claim)) = self.copy.take_if(|(copy, _)| *copy <= lsn) {
            claim.committed();
        }
    }

    fn failed(
        &self,
        commit_lsn: Lsn,
        error: ServerError,
        failed_ddl: Option<usize>,
        run: bool,
    ) -> ApplyError {
        // Only the open transaction's tags are needed, because DDL is awaited before its transaction ends.
        let ddl = failed_ddl.and_then(|index| self.ddl_tags.get(index).cloned());
        let mut failure = Failure::new(commit_lsn, Cause::Server(error.into()));
        (failure.ddl, failure.run) = (ddl, run);
        ApplyError::Failed(Box::new(failure))
    }
}

/// Whether a message describes `synapsedb.probe`. The names follow the tag and the OID.
fn is_probe_relation(message: &[u8]) -> bool {
    matches!(message, [b'R', _, _, _, _, names @ ..] if names.starts_with(b"synapsedb\0probe\0"))
}

/// Whether a frame is a whole transaction that consists of logical messages other than DDL.
fn has_only_messages(frame: &Frame) -> bool {
    let is_plain_message = |raw: &[u8]| {
        raw.first() == Some(&b'M')
            && matches!(pgoutput::decode(raw),
                Ok(Message::LogicalMessage { prefix, .. }) if prefix != synapsedb_ddl::PREFIX)
    };
    frame.is_first() && frame.is_last() && frame.message_slices().all(is_plain_message)
}
