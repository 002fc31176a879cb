//! The slow path, which applies one transaction row by row. Each row is read and locked, and conflicts are resolved
//! from the versions of its writes. A change that cannot be applied at all is quarantined.
//!
//! The result is still one local transaction with the origin's LSN and commit timestamp, so the transaction is applied
//! exactly once, like any other.

mod conflict_log;
mod deferrable_key;
mod expression_index;
mod group_writer;
mod keyless;
mod keyless_sets;
mod known_writes;
mod local_writes;
mod logged_row;
mod merge;
mod name_clash;
mod original_transaction;
mod policy;
mod quarantine;
mod recheck;
mod replay;
mod restored;
mod retry;
mod row;
mod row_images;
mod search_path;
mod skipped_checks;
mod statement;
mod table_rewrite;
mod toast;
mod truncate;
mod unique;
mod wal_flusher;
mod wraparound;

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::history::Writer;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_ddl::{self as ddl, Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::recent::{self, WriteSource, policies};
use synapsedb_replica::server_errors::is_transient;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_spool::{Frame, Header};

use super::plan::Plan;
use super::session::{Parameter, StatementResult};
use super::worker::{ApplyError, ApplyResult, ApplyWorker, Failure, UNMET};
use replay::ReplayState;
use row_images::RowImageCache;
use search_path::SearchPathTables;
use wal_flusher::WalFlusher;

/// The state that an apply worker needs only to apply transactions row by row.
#[derive(Default)]
pub(super) struct RowByRowState {
    replay: ReplayState,
    /// The writes that the current change was resolved without, because they are not applied yet.
    awaits: VersionVector,
    row_images: RowImageCache,
    search_path: SearchPathTables,
    pub(super) skipped_checks: skipped_checks::SkippedChecks,
    flusher: WalFlusher,
    local_writes: local_writes::LocalWrites,
    sets: keyless_sets::KeylessSets,
    clashes: name_clash::NameClashes,
    written_rows: wraparound::WrittenRowCache,
}

impl RowByRowState {
    /// Whether statements on the table need its schema and `public` in the `search_path`.
    pub(super) fn searches_schema(&self, table: &str) -> bool {
        self.search_path.contains(table)
    }

    /// Resets the state for a new attempt.
    fn begin(&mut self) {
        (self.awaits, self.row_images, self.sets) = Default::default();
        self.local_writes.clear();
        self.clashes.begin();
    }
}

/// Why a change could not be applied.
pub(super) enum ChangeError {
    /// The server refuses it, or it does not fit the local table: it goes to the quarantine.
    Row {
        /// What is wrong.
        reason: String,
        /// The server's code, if it was the server.
        sqlstate: Option<String>,
    },
    /// The transaction as a whole cannot go on now.
    Transaction(ApplyError),
}

impl ChangeError {
    pub(super) fn row(reason: impl Into<String>) -> Self {
        Self::Row { reason: reason.into(), sqlstate: None }
    }

    /// The local row is not as it was when the change was decided upon: its transaction begins anew.
    fn unmet(reason: impl Into<String>) -> Self {
        Self::Row { reason: reason.into(), sqlstate: Some(UNMET.to_owned()) }
    }
}

impl From<ApplyError> for ChangeError {
    fn from(stop: ApplyError) -> Self {
        match stop {
            ApplyError::Failed(failure) if !failure.is_transient() && !failure.unreadable => {
                Self::Row {
                    reason: failure.text(),
                    sqlstate: failure.error.map(|error| error.sqlstate),
                }
            }
            ApplyError::Failed(_) | ApplyError::Broken(_) => Self::Transaction(stop),
        }
    }
}

impl From<anyhow::Error> for ChangeError {
    fn from(error: anyhow::Error) -> Self {
        Self::Transaction(ApplyError::Broken(error))
    }
}

/// The code of a statement that took too long, or that somebody has canceled.
const CANCELED: &str = "57014";

/// The result of applying one change on the slow path.
pub(super) type ChangeResult<T> = Result<T, ChangeError>;

/// When constraints that can be deferred are checked.
#[derive(Clone, Copy)]
enum Constraints {
    /// At the commit, as they may have been at the origin.
    Deferred,
    /// At every statement, so that the row that violates one is known.
    Immediate,
}

/// Whether the plans of an attempt can be out of date.
#[derive(Clone, Copy)]
enum PlanAge {
    /// The plans were built for earlier transactions.
    Cached,
    /// The plans were built for this transaction.
    Fresh,
}

/// The outcome of an attempt to apply a transaction.
enum AttemptOutcome {
    Applied,
    /// A change could not be applied, perhaps for a plan that is out of date.
    RetryWithFreshPlans,
    /// This node has to write something first.
    NeedsLocalWrites,
    /// The server refused the commit.
    CommitFailed(Box<ServerError>),
}

impl ApplyWorker<'_> {
    /// Applies the first transaction that was not applied. Its first frame may have been read.
    pub(super) async fn apply_row_by_row(&mut self, mut first: Option<Frame>) -> ApplyResult<()> {
        self.recent.node.metrics.slow_transactions.inc();
        let (mut plans, mut constraints) = (PlanAge::Cached, Constraints::Deferred);
        self.row_by_row.local_writes.enable();
        loop {
            let frame = match first.take() {
                Some(frame) => frame,
                None => self.feed.next().await?,
            };
            let mut header = frame
                .header()
                .context("the next frame in the spool does not begin a transaction")?;
            if !Box::pin(self.admit(&frame)).await? {
                return Ok(());
            }
            self.await_delivery(&mut header).await?;
            // What it had seen may have changed a table.
            self.notice_change();
            let conflicting = self.mode.begin_attempt();
            match self.attempt(frame, &header, plans, constraints).await? {
                AttemptOutcome::Applied => {
                    self.mode.end_attempt(conflicting);
                    self.finish_row_by_row(header.commit_lsn);
                    return Ok(());
                }
                AttemptOutcome::NeedsLocalWrites => {
                    self.run_required("rollback", &[]).await?;
                    self.commit_local_writes().await?;
                    self.recover().await?;
                }
                AttemptOutcome::RetryWithFreshPlans => {
                    self.session.reset().await?;
                    self.run_required("rollback", &[]).await?;
                    self.recover().await?;
                    self.plans.forget();
                    plans = PlanAge::Fresh;
                }
                AttemptOutcome::CommitFailed(error) => {
                    let failure = self.failure_of(*error);
                    self.session.reset().await?;
                    self.run_required("rollback", &[]).await?;
                    self.recover().await?;
                    if matches!(constraints, Constraints::Immediate) {
                        return Err(ApplyError::Failed(Box::new(failure)));
                    }
                    constraints = Constraints::Immediate;
                }
            }
        }
    }

    fn finish_row_by_row(&mut self, commit_lsn: Lsn) {
        self.cursor.close();
        self.cursor.advance(commit_lsn);
        self.mode.begun();
        self.applied(commit_lsn, 1, 0);
    }

    async fn attempt(
        &mut self,
        first: Frame,
        header: &Header,
        plans: PlanAge,
        constraints: Constraints,
    ) -> ApplyResult<AttemptOutcome> {
        self.begin_row_by_row(header, constraints).await?;
        let (mut frame, mut position) = (first, 0);
        loop {
            for raw in frame.messages() {
                if raw.first() == Some(&b'R') {
                    // Collected changes are decoded by the description that they came with.
                    if !self.flush_sets(plans).await? {
                        return Ok(AttemptOutcome::RetryWithFreshPlans);
                    }
                    self.plans.name(raw);
                    continue;
                }
                if !self.collect_or_apply(&raw, position, plans).await? {
                    return Ok(AttemptOutcome::RetryWithFreshPlans);
                }
                position += 1;
            }
            if frame.is_last() {
                break;
            }
            frame = self.feed.next().await?;
        }
        if !self.flush_sets(plans).await? {
            return Ok(AttemptOutcome::RetryWithFreshPlans);
        }
        if !self.row_by_row.local_writes.is_empty() {
            return Ok(AttemptOutcome::NeedsLocalWrites);
        }
        let changes_policy = self.plans.any_named(|plan| plan.is_policy);
        Ok(match self.commit_row_by_row(header, header.commit_lsn).await? {
            Ok(_) => {
                if changes_policy {
                    // Before anybody applies what had seen it.
                    self.recent.catalog_changed();
                }
                AttemptOutcome::Applied
            }
            Err(error) => AttemptOutcome::CommitFailed(Box::new(error)),
        })
    }

    /// Commits the transaction of `header`, after which the origin is applied up to `position`. What could fail at the
    /// commit fails before it is said which transaction this is.
    async fn commit_row_by_row(
        &mut self,
        header: &Header,
        position: Lsn,
    ) -> ApplyResult<Result<StatementResult, ServerError>> {
        self.session.finish_owner_code()?;
        self.session.queue("set constraints all immediate", &[])?;
        let (lsn, time) = (position.to_string(), sql_time(header.commit_time));
        let which = [&lsn, &time].map(|text| Parameter::Text(text.as_bytes()));
        self.session.queue(include_str!("../sql/end_apply.sql"), &which)?;
        Ok(self.session.run("commit", &[]).await?)
    }

    /// Opens the transaction of `header`.
    async fn begin_row_by_row(
        &mut self,
        header: &Header,
        constraints: Constraints,
    ) -> ApplyResult<()> {
        assert!(
            self.run.is_none() && !self.session.busy(),
            "a transaction is applied row by row only after all earlier transactions have completed"
        );
        let timing = match constraints {
            Constraints::Deferred => "set constraints all deferred",
            Constraints::Immediate => "set constraints all immediate",
        };
        if !self.row_by_row.replay.is_active() {
            recent::note_commit(&mut self.recent.history(), self.source.origin, header, true);
            self.recent.node.activity.sent(
                self.source.origin,
                header.commit_lsn,
                header.commit_time,
            );
            self.cursor.open(header);
        } else {
            self.cursor.reopen(header);
        }
        self.ddl.begin();
        self.plans.begin();
        self.row_by_row.begin();
        self.session.fire_triggers_immediately(matches!(constraints, Constraints::Immediate));
        for sql in ["begin", timing] {
            self.session.queue(sql, &[])?;
        }
        if self.row_by_row.replay.is_active() || self.needs_definition_lock(header.commit_lsn) {
            self.session.queue(include_str!("../sql/share_definitions.sql"), &[])?;
        }
        if !self.row_by_row.replay.is_active() {
            self.record_copy(header)?;
        }
        let previous = self.cursor.sent().to_string();
        let guard = [Parameter::Text(previous.as_bytes())];
        self.run_required(include_str!("../sql/begin_apply.sql"), &guard).await?;
        Ok(())
    }

    /// A statement that must succeed, or the transaction fails.
    async fn run_required(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ApplyResult<StatementResult> {
        let answer = self.session.run(sql, parameters).await?;
        answer.map_err(|error| ApplyError::Failed(Box::new(self.failure_of(error))))
    }

    pub(super) fn failure_of(&self, error: ServerError) -> Failure {
        Failure {
            commit_lsn: self.cursor.current(),
            error: Some(error),
            reason: String::new(),
            ddl: None,
            run: false,
            unreadable: false,
        }
    }

    /// A statement of a change.
    pub(super) async fn query(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<StatementResult> {
        let begun = Instant::now();
        let limit = Duration::from_millis(self.recent.node.config.row_timeout_ms);
        match self.session.run(sql, parameters).await? {
            Ok(answer) => Ok(answer),
            // Somebody else than its limit has canceled it: that says nothing about the row.
            Err(error) if error.sqlstate == CANCELED && begun.elapsed() < limit => {
                Err(ChangeError::Transaction(ApplyError::Failed(Box::new(self.failure_of(error)))))
            }
            Err(error) if is_transient(&error.sqlstate) || error.is_fatal() => {
                Err(ChangeError::Transaction(ApplyError::Failed(Box::new(self.failure_of(error)))))
            }
            Err(error) => {
                let sqlstate = Some(error.sqlstate.clone());
                Err(ChangeError::Row { reason: error.to_string(), sqlstate })
            }
        }
    }

    /// A statement on a plan's table that returns this many columns, all of type `text`. Of a statement without
    /// columns it is only known whether it has affected any row.
    pub(super) async fn query_table(
        &mut self,
        plan: usize,
        sql: &str,
        parameters: &[Parameter<'_>],
        columns: usize,
    ) -> ChangeResult<StatementResult> {
        match self.plans[plan].resolves_as_owner() {
            true => self.query_as_owner(plan, sql, parameters, columns).await,
            false => self.query(sql, parameters).await,
        }
    }

    /// Like [`ApplyWorker::query_table`], but as the table's owner even if the table has no user code.
    async fn query_as_owner(
        &mut self,
        plan: usize,
        sql: &str,
        parameters: &[Parameter<'_>],
        columns: usize,
    ) -> ChangeResult<StatementResult> {
        let statement = self.plans[plan].for_owner(sql, parameters);
        let (statement, large) = statement.map_err(|error| ChangeError::row(error.to_string()))?;
        let statement = self.session.owner_statement(statement);
        let sql = match columns {
            0 => statement.count(),
            _ => statement.rows(&vec!["text"; columns]),
        };
        self.query(&sql, &large).await
    }

    /// A question whose parameters are schema and name of a plan's table.
    async fn query_table_metadata(
        &mut self,
        plan: usize,
        sql: &str,
    ) -> ChangeResult<StatementResult> {
        let Plan { schema, name, .. } = &self.plans[plan];
        let table = [schema.clone().into_bytes(), name.clone().into_bytes()];
        self.query(sql, &table.each_ref().map(|name| Parameter::Text(name))).await
    }

    /// A change within a savepoint: if it cannot be applied, it goes to the quarantine and the transaction goes on,
    /// unless that may be for a plan which a change of the table has made wrong: then the answer is false.
    async fn apply_or_quarantine(
        &mut self,
        raw: &Bytes,
        position: u32,
        plans: PlanAge,
    ) -> ApplyResult<bool> {
        self.session.share(raw);
        let is_done = self.within_savepoint(raw, position, plans).await;
        self.session.unshare();
        is_done
    }

    async fn within_savepoint(
        &mut self,
        raw: &Bytes,
        position: u32,
        plans: PlanAge,
    ) -> ApplyResult<bool> {
        self.session.queue("savepoint change", &[])?;
        let changed = self.change(raw).await;
        match changed {
            Ok(()) => {}
            Err(ChangeError::Transaction(stop)) => return Err(stop),
            Err(ChangeError::Row { sqlstate, .. })
                if matches!(plans, PlanAge::Cached) || sqlstate.as_deref() == Some(UNMET) =>
            {
                return Ok(false);
            }
            Err(ChangeError::Row { sqlstate, .. })
                if self.row_by_row.search_path.learn(&self.plans, raw, sqlstate.as_deref())
                    || self.row_by_row.skipped_checks.learn(
                        &self.plans,
                        raw,
                        sqlstate.as_deref(),
                    ) =>
            {
                return Ok(false);
            }
            Err(ChangeError::Row { reason, sqlstate }) => {
                self.undo_and_quarantine(raw, position, &reason, sqlstate.as_deref()).await?;
            }
        }
        self.session.queue("release savepoint change", &[])?;
        Ok(true)
    }

    /// Takes back to its savepoint what a change did before it failed, and puts it into the quarantine.
    async fn undo_and_quarantine(
        &mut self,
        raw: &Bytes,
        position: u32,
        reason: &str,
        sqlstate: Option<&str>,
    ) -> ApplyResult<()> {
        self.undo_change().await?;
        self.quarantine(raw, position, reason, sqlstate).await
    }

    async fn undo_change(&mut self) -> ApplyResult<()> {
        let unprepared = self.session.reset().await?;
        self.plans.forget_statements(&unprepared);
        self.run_required("rollback to savepoint change", &[]).await.map(drop)
    }

    async fn change(&mut self, raw: &Bytes) -> ChangeResult<()> {
        let message = self.decode(raw)?;
        self.check_name_clashes(&message)?;
        match message {
            Message::Change(Change::Truncate { relations, .. }) => {
                self.truncate_row_by_row(&relations).await
            }
            Message::Change(change) => {
                let plan = self.plan_of_change(&change, raw).await?;
                if self.take_other_shard(plan, raw)? {
                    return Ok(self.flush_other_shards()?);
                }
                self.note_policy(&change)?;
                self.record_in_history(plan, &change);
                self.apply_row(plan, &change).await?;
                self.schedule_recheck(raw)
            }
            Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } => {
                let ddl = Ddl::parse(content).map_err(|error| self.unreadable(&error))?;
                self.apply_ddl_once(&ddl).await
            }
            Message::LogicalMessage { .. } => Ok(self.logical_message(raw)?),
            Message::Begin { .. }
            | Message::Commit { .. }
            | Message::Origin { .. }
            | Message::Relation(_)
            | Message::Type { .. } => Ok(()),
        }
    }

    /// Notes a change of a table's policy.
    fn note_policy(&self, change: &Change<'_>) -> ChangeResult<()> {
        let Some((raw, Some(plan))) = self.plans.named(change.relation()) else { return Ok(()) };
        if self.plans[plan].is_policy
            && let Message::Relation(relation) = self.decode(raw)?
        {
            policies::note(self.recent, &relation, change, self.incoming()?);
        }
        Ok(())
    }

    fn record_in_history(&self, plan: usize, change: &Change<'_>) {
        let Plan { keys, foreign, .. } = &self.plans[plan];
        let Some(header) = self.cursor.header() else { return };
        let version = recent::version(self.writer(), header);
        let writer = Writer { version, vector: &header.vector };
        let mut history = self.recent.history();
        if let Some(keys) = keys {
            recent::note(&mut history, keys, change, &writer, WriteSource::Remote);
        }
        let mut orphans = Vec::new();
        foreign.note(&mut history, change, &writer, &mut orphans);
        drop(history);
        self.recent.look_for_orphans(orphans);
    }

    /// A statement whose effect is already here was run on two nodes by hand, and is done.
    async fn apply_ddl_once(&mut self, ddl: &Ddl) -> ChangeResult<()> {
        match self.ddl(ddl).await {
            Err(ApplyError::Failed(failure)) if !failure.is_transient() => {
                let there = failure.error.as_ref().is_some_and(|error| {
                    failure.ddl.is_some() && ddl::already_there(&ddl.tag, &error.sqlstate)
                });
                if !there {
                    return Err(ApplyError::Failed(failure).into());
                }
                let (lsn, text) = (failure.commit_lsn, failure.text());
                self.undo_change().await?;
                Box::pin(self.accept_existing(ddl, ApplyError::Failed(failure).into())).await?;
                tracing::warn!(origin = %self.source.origin, %lsn,
                    "skipping {} because it has already taken effect on this node: {text}", ddl.tag);
                Ok(())
            }
            other => other.map_err(ChangeError::from),
        }
    }
}

/// A column of a row of the server that cannot be missing.
pub(super) fn column(row: &[Option<Bytes>], column: usize) -> ChangeResult<&str> {
    super::session::text(row, column)
        .map_err(|error| ChangeError::Transaction(ApplyError::Broken(anyhow!("{error:#}"))))
}
