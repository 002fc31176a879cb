//! The apply worker of one origin: waits until a transaction can be applied, sends its statements and handles the
//! outcome.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::history::WriteScope;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::queries;
use tokio::time::Instant;

use super::Source;
use super::batch::Batch;
use super::connect;
use super::cursor::Cursor;
use super::ddl_state::DdlState;
use super::delivery::{VisibilityBounds, sql_bound};
pub(super) use super::failure::{ApplyError, ApplyResult, Failure};
use super::feed::FrameFeed;
use super::keyless;
use super::mode::ApplyMode;
use super::other_shards::OtherShards;
use super::plan_cache::PlanCache;
use super::procedure_cache::ProcedureCache;
use super::row_by_row::RowByRowState;
use super::run::Run;
use super::session::{ApplySession, Outcome, Parameter, Purpose};
use super::streaming::{StreamedInserts, is_unfinished};
use super::version_check::VersionCheck;
use synapsedb_replica::global::branches::CopyClaim;
use synapsedb_replica::recent::{self, RecentWrites};
use synapsedb_spool::{Frame, Header};

/// Bytes of statements that may wait in memory before they are sent.
pub(super) const UNSENT_BYTES: usize = 64 << 10;

/// The code with which a statement ends its transaction when it does not meet the row that it expects.
pub(super) const UNMET: &str = "SY001";

/// The statements that every apply worker needs.
const STATEMENTS: [(&str, &str); 12] = [
    ("share_definitions", include_str!("sql/share_definitions.sql")),
    ("begin", include_str!("sql/begin_apply.sql")),
    ("end", include_str!("sql/end_apply.sql")),
    ("end_first", include_str!("sql/end_first.sql")),
    ("table", include_str!("sql/replica_table.sql")),
    ("keys", queries::TABLE_KEYS),
    ("skip_rows", include_str!("sql/skip_rows.sql")),
    ("keyless_indexes", queries::KEYLESS_INDEXES),
    ("foreign_keys", queries::TABLE_FOREIGN_KEYS),
    ("ddl", include_str!("sql/call_run_ddl.sql")),
    ("ddl_done", include_str!("sql/ddl_done.sql")),
    ("limit", include_str!("sql/limit_statements.sql")),
];

/// The task that applies the transactions of one origin.
pub(crate) struct ApplyWorker<'a> {
    pub(super) recent: &'a Arc<RecentWrites>,
    pub(super) source: &'a Source,
    pub(super) session: ApplySession,
    pub(super) feed: FrameFeed,
    pub(super) cursor: Cursor,
    pub(super) check: VersionCheck,
    pub(super) plans: PlanCache,
    pub(super) procedures: ProcedureCache,
    pub(super) mode: ApplyMode,
    /// The run that is being collected.
    pub(super) run: Option<Run>,
    pub(super) batch: Batch,
    pub(super) keyless: keyless::PendingChanges,
    pub(super) other_shards: OtherShards,
    /// The inserts of the open transaction, while that transaction is still arriving.
    pub(super) streamed: Option<StreamedInserts>,
    pub(super) bounds: VisibilityBounds,
    pub(super) ddl: DdlState,
    pub(super) row_by_row: RowByRowState,
    /// The copy of a global transaction that is being applied like any other transaction.
    pub(super) copy: Option<(Lsn, CopyClaim)>,
    /// When the worker last resumed after waiting for a transaction.
    resumed: Instant,
    /// Whether the open transaction began with nothing in flight. Only its last statement checks the order then.
    first: bool,
    applied_any: bool,
    /// The commit LSN of the last probe that was read.
    last_probe: Option<Lsn>,
    /// The commit LSN of the last transaction that runs no statement on a user's table.
    last_without_tables: Option<Lsn>,
}

impl<'a> ApplyWorker<'a> {
    /// Connects, acquires the replication origin and determines where to resume.
    pub(crate) async fn start(recent: &'a Arc<RecentWrites>, source: &'a Source) -> Result<Self> {
        let mut session = connect::open_with_origin(recent, source).await?;
        let (applied, feed) = connect::resume_position(recent, source, &mut session).await?;
        recent.node.activity.lane_starts(source.origin);
        let check = connect::version_check(recent, source, &mut session).await?;
        let mut worker = Self {
            recent,
            source,
            session,
            feed,
            cursor: Cursor::new(applied),
            check,
            plans: PlanCache::new(),
            procedures: ProcedureCache::default(),
            mode: ApplyMode::default(),
            run: None,
            batch: Batch::new(),
            keyless: keyless::PendingChanges::default(),
            other_shards: OtherShards::default(),
            streamed: None,
            bounds: VisibilityBounds::default(),
            ddl: DdlState::default(),
            row_by_row: RowByRowState::default(),
            copy: None,
            resumed: Instant::now(),
            first: false,
            applied_any: false,
            last_probe: None,
            last_without_tables: None,
        };
        worker.prepare().await?;
        Ok(worker)
    }

    /// Drops the procedures of this origin, and prepares the statements that every apply worker needs.
    async fn prepare(&mut self) -> Result<()> {
        connect::drop_procedures(&mut self.session, self.source).await?;
        let late = connect::has_deferred_triggers(&mut self.session).await?;
        self.mode.found_triggers(late);
        STATEMENTS.iter().try_for_each(|(name, sql)| self.session.prepare(name, sql))
    }

    /// Every DDL makes new plans, and the server keeps the statements of the old ones: now and then all are dropped.
    pub(super) async fn forget_plans(&mut self) -> ApplyResult<()> {
        self.drain_pipeline().await?;
        self.session.query("deallocate all").await?;
        self.plans.clear();
        (self.procedures, self.run) = (ProcedureCache::default(), None);
        Ok(self.prepare().await?)
    }

    /// Has the server plan its statements anew from time to time: a plan that was made while a table was small may read
    /// all of it, and nothing tells when it has grown but its size.
    pub(super) async fn renew_plans(&mut self) -> ApplyResult<()> {
        if self.plans.are_old() {
            self.drain_pipeline().await?;
            self.session.query("discard plans").await?;
            self.plans.renewed();
        }
        Ok(())
    }

    /// Waits for everything that is in flight.
    pub(super) async fn drain_pipeline(&mut self) -> ApplyResult<()> {
        while self.session.busy() {
            let outcome = self.session.outcome().await?;
            self.handle_outcome(outcome)?;
        }
        Ok(())
    }

    /// Whether this apply worker has applied anything since it was started.
    pub(crate) fn applied_any(&self) -> bool {
        self.applied_any
    }

    /// Applies until a transaction fails that cannot be applied in any way now.
    ///
    /// # Errors
    /// The connection is lost or the spool cannot be read.
    pub(crate) async fn follow(&mut self) -> Result<Failure> {
        loop {
            let step = match self.step().await {
                Err(ApplyError::Failed(failure)) => self.handle_failure(*failure).await,
                Err(stop) if is_unfinished(&stop) => self.recover().await,
                step => step,
            };
            match step {
                Ok(()) => {}
                Err(ApplyError::Failed(failure)) => return Ok(*failure),
                Err(ApplyError::Broken(error)) => return Err(error),
            }
        }
    }

    /// After a failure: the transaction that failed is applied row by row. Which one of a run that is shows when they
    /// are applied one by one: then the first that was not applied is the one.
    async fn handle_failure(&mut self, failure: Failure) -> ApplyResult<()> {
        if failure.run && !self.mode.is_alone(failure.commit_lsn) && failure.may_be_of_others() {
            let through = self.cursor.sent();
            self.recover().await?;
            self.mode.go_alone_through(through);
            return Ok(());
        }
        if failure.is_transient() || failure.unreadable {
            return Err(ApplyError::Failed(Box::new(failure)));
        }
        if failure.run && !failure.is_conflict() && self.mode.run_failed() {
            tracing::warn!(origin = %self.source.origin,
                "too many runs have failed; applying transactions individually from now on: {}", failure.text());
        }
        self.recover().await?;
        tracing::debug!(origin = %self.source.origin, lsn = %failure.commit_lsn,
            "applying a transaction row by row: {}", failure.text());
        self.apply_row_by_row(None).await
    }

    /// Gives up what is in flight and goes back to the first transaction that was not applied.
    pub(super) async fn recover(&mut self) -> ApplyResult<()> {
        self.abort_in_flight().await?;
        let (applied, feed) =
            connect::resume_position(self.recent, self.source, &mut self.session).await?;
        self.cursor.rewind(applied);
        self.feed = feed;
        Ok(())
    }

    /// Gives up what is in flight; the session may be used again.
    pub(super) async fn abort_in_flight(&mut self) -> ApplyResult<()> {
        let unprepared = self.session.reset().await?;
        self.plans.forget_statements(&unprepared);
        self.run = None;
        self.procedures.forget_calls(&unprepared);
        self.cursor.close();
        self.streamed = None;
        self.other_shards = OtherShards::default();
        (self.batch, self.keyless) = (Batch::new(), keyless::PendingChanges::default());
        self.plans.begin();
        for (name, sql) in STATEMENTS {
            if unprepared.iter().any(|statement| statement == name) {
                self.session.prepare(name, sql)?;
            }
        }
        Ok(())
    }

    async fn step(&mut self) -> ApplyResult<()> {
        let frame = self.next_frame().await?;
        if !self.admit(&frame).await? {
            return Ok(());
        }
        let is_probe = frame.message_slices().next().is_some_and(is_probe_relation);
        if is_probe {
            self.last_probe = frame.commit_lsn();
        }
        let has_tables = !is_probe && !has_only_messages(&frame);
        if !has_tables {
            self.last_without_tables = frame.commit_lsn();
        }
        self.notice_catalog().await?;
        self.check_deferred_triggers().await?;
        if self.mode.is_row_by_row(frame.is_last())
            && frame.is_first()
            && self.cursor.is_between_transactions()
        {
            self.send_run().await?;
            self.drain_pipeline().await?;
            if self.feed.is_open()?
                || frame.commit_lsn().is_some_and(|lsn| !self.cursor.is_admitted(lsn))
            {
                // Row by row only what is whole.
                self.recover().await?;
                return self.apply_row_by_row(None).await;
            }
            return self.apply_row_by_row(Some(frame)).await;
        }
        if has_tables && self.take_into_run(&frame).await? {
            return Ok(());
        }
        self.send_run().await?;
        if let Some(mut header) = frame.header() {
            self.begin(&mut header).await?;
        }
        for message in frame.messages() {
            self.message(message).await?;
            self.session.drain_to(UNSENT_BYTES).await?;
            if self.session.failing() {
                return Err(self.failure().await);
            }
        }
        if frame.is_last() {
            self.end().await?;
        }
        Ok(())
    }

    /// DDL that holds the lock can be waiting for a probe or a marker.
    pub(super) fn needs_definition_lock(&self, commit_lsn: Lsn) -> bool {
        self.last_without_tables != Some(commit_lsn)
    }

    /// Whether a table or a policy has changed since plans were made anew.
    pub(super) fn catalog_has_changed(&self) -> bool {
        !self.plans.are_of(self.recent.catalog())
    }

    /// After a change of a table or a policy, by whomever, plans are made anew.
    pub(super) fn notice_change(&mut self) {
        if self.plans.notice(self.recent.catalog()) {
            self.plans.forget();
        }
    }

    /// See [`ApplyWorker::notice_change`]; what was sent before is waited for.
    pub(super) async fn notice_catalog(&mut self) -> ApplyResult<()> {
        if self.cursor.is_between_transactions() && self.plans.notice(self.recent.catalog()) {
            self.send_run().await?;
            self.drain_pipeline().await?;
            self.plans.forget();
            self.mode.ask_for_triggers();
        }
        Ok(())
    }

    /// Asks whether a trigger may fail at a commit, if that is due.
    async fn check_deferred_triggers(&mut self) -> ApplyResult<()> {
        if self.cursor.is_between_transactions() && self.mode.triggers_are_due() {
            self.send_run().await?;
            self.drain_pipeline().await?;
            let late = connect::has_deferred_triggers(&mut self.session).await?;
            self.mode.found_triggers(late);
        }
        Ok(())
    }

    /// The next frame; outcomes that come in while it waits are settled.
    async fn next_frame(&mut self) -> ApplyResult<Frame> {
        loop {
            while let Some(outcome) = self.session.known_outcome() {
                self.handle_outcome(outcome)?;
            }
            if self.cursor.is_between_transactions()
                && let Some(retry) = self.recent.retries.take(self.source.origin)
            {
                self.send_run().await?;
                self.drain_pipeline().await?;
                self.retry(retry).await?;
            }
            self.make_room().await?;
            if let Some(frame) = self.feed.try_next()? {
                return Ok(frame);
            }
            // Nothing more is there now: what was gathered does not wait for more.
            self.send_run().await?;
            self.let_transactions_gather().await?;
            let busy = self.session.busy();
            tokio::select! {
                biased;
                outcome = self.session.outcome(), if busy => {
                    let outcome = outcome?;
                    self.handle_outcome(outcome)?;
                }
                () = self.recent.retries.wait(self.source.origin),
                    if self.cursor.is_between_transactions() => {}
                frame = self.feed.next() => {
                    self.resumed = Instant::now();
                    return Ok(frame?);
                }
            }
        }
    }

    /// An origin whose commits wait for a quorum sends each transaction immediately. Those commits do not wait for the
    /// apply, so transactions gather here instead and are applied in groups. An idle stream is not delayed,
    /// and neither is any stream while votes may wait for it.
    async fn let_transactions_gather(&mut self) -> ApplyResult<()> {
        let node = &self.recent.node;
        let until = self.resumed + Duration::from_millis(node.config.gather_max_ms);
        if self.cursor.is_between_transactions()
            && node.activity.awaits_disk_only(self.source.origin)
            && !self.recent.branches.are_in_use()
            && !node.has_shard_owners()
        {
            while Instant::now() < until {
                self.wait(async {
                    tokio::time::sleep_until(until).await;
                    Ok(())
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Waits for outcomes while as much is in flight as may be.
    async fn make_room(&mut self) -> ApplyResult<()> {
        let config = &self.recent.node.config;
        while self.cursor.is_between_transactions()
            && (self.session.in_flight() >= config.apply_window.max(1)
                || self.session.unsent_bytes() > config.apply_window_bytes)
        {
            let outcome = self.session.outcome().await?;
            self.handle_outcome(outcome)?;
        }
        Ok(())
    }

    pub(super) fn handle_outcome(&mut self, outcome: Outcome) -> ApplyResult<()> {
        match outcome.error {
            None => {
                self.enable_streaming();
                self.applied(outcome.commit_lsn, outcome.transactions, outcome.ineffective);
                Ok(())
            }
            Some(error) => {
                let is_one_of_many = outcome.transactions > 1;
                Err(self.failed(outcome.commit_lsn, error, outcome.failed_ddl, is_one_of_many))
            }
        }
    }

    /// Everything of the origin through `lsn` is applied here: so many transactions more, with so many rows that
    /// changed nothing.
    pub(super) fn applied(&mut self, lsn: Lsn, transactions: u64, ineffective: u64) {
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

    /// Decodes a message of the spool.
    pub(super) fn decode<'m>(&self, raw: &'m [u8]) -> ApplyResult<Message<'m>> {
        pgoutput::decode(raw).map_err(|error| self.unreadable(&error.into()))
    }

    /// Waits until the transaction may be applied, and sends its guard if others are under way.
    pub(super) async fn begin(&mut self, header: &mut Header) -> ApplyResult<()> {
        // This also keeps the transactions of a run, and hence of a group, consecutive.
        assert!(self.run.is_none(), "a transaction must not overtake the run that precedes it");
        if self.plans.are_many() {
            self.forget_plans().await?;
        }
        self.renew_plans().await?;
        self.await_delivery(header).await?;
        // What it had seen may have changed a table.
        self.notice_catalog().await?;
        if self.row_by_row.skipped_checks.expire() {
            self.plans.forget();
        }
        self.mode.begun();
        self.cursor.open(header);
        self.ddl.begin();
        self.plans.begin();
        if self.feed.is_open()? || !self.cursor.is_admitted(header.commit_lsn) {
            self.streamed = Some(StreamedInserts::default());
        } else {
            self.note_begin(header);
        }
        self.recent.node.activity.sent(self.source.origin, header.commit_lsn, header.commit_time);
        self.first = !self.session.busy();
        if !self.first {
            let previous = self.cursor.sent().0.to_be_bytes();
            self.session.execute("begin", &[Parameter::Binary(&previous)], Purpose::Other)?;
        }
        if self.needs_definition_lock(header.commit_lsn) {
            self.session.execute("share_definitions", &[], Purpose::Other)?;
        }
        self.record_copy(header)
    }

    /// Remembers that the transaction commits, and up to when it has certainly seen others.
    pub(super) fn note_begin(&mut self, header: &Header) {
        let mut history = self.recent.history();
        self.bounds =
            VisibilityBounds::new(sql_bound(self.seen_until(&history, header, WriteScope::Row)));
        recent::note_commit(&mut history, self.source.origin, header, true);
    }

    pub(super) async fn end(&mut self) -> ApplyResult<()> {
        self.flush_all()?;
        if self.streamed.is_some() {
            Box::pin(self.await_complete()).await?;
        }
        if let Some(&Header { commit_lsn, commit_time, .. }) = self.cursor.close() {
            let ran_owner_code = self.session.finish_owner_code()?;
            let which = [commit_lsn.0.to_be_bytes(), commit_time.0.to_be_bytes()];
            let [lsn, time] = which.each_ref().map(|binary| Parameter::Binary(binary));
            if self.first {
                let previous = self.cursor.sent().0.to_be_bytes();
                let guarded = [lsn, time, Parameter::Binary(&previous)];
                self.session.execute("end_first", &guarded, Purpose::Other)?;
            } else {
                self.session.execute("end", &[lsn, time], Purpose::Other)?;
            }
            self.session.sync(commit_lsn);
            self.cursor.advance(commit_lsn);
            if ran_owner_code {
                // If it fails, it may have replaced the prepared statements that the next transaction would use.
                self.drain_pipeline().await?;
            }
        }
        Ok(())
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
