//! The applier of one origin: gate, statements, outcomes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::history::Replaces;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use tokio::time::Instant;

use super::Source;
use super::calls::Calls;
use super::catalog::RepeatedDdl;
use super::check::VersionCheck;
use super::early::{Early, is_unfinished};
pub(super) use super::failure::{Failure, Step, Stop, is_passing};
use super::feed::Feed;
use super::gate::sql_bound;
use super::keyless;
use super::plans::Plans;
use super::session::{ApplySession, Outcome, Parameter, Purpose};
use super::slow::SlowPath;
use super::start::begin_behind;
use super::way::Way;
use super::write::{Batch, Bounds};
use crate::recent::{self, Recent};
use crate::spool::{Frame, Header};

/// Bytes of statements that may wait in memory before they are sent.
pub(super) const UNSENT_BYTES: usize = 64 << 10;

/// The code with which a statement ends its transaction when it does not meet the row that it expects.
pub(super) const UNMET: &str = "SY001";

/// The statements that every lane needs.
pub(super) const STATEMENTS: [(&str, &str); 11] = [
    ("share_definitions", include_str!("sql/share_definitions.sql")),
    ("begin", include_str!("sql/begin_apply.sql")),
    ("end", include_str!("sql/end_apply.sql")),
    ("end_first", include_str!("sql/end_first.sql")),
    ("table", include_str!("sql/replica_table.sql")),
    ("keys", include_str!("../recent/sql/table_keys.sql")),
    ("keyless_indexes", include_str!("sql/keyless_indexes.sql")),
    ("foreign_keys", include_str!("../recent/sql/table_foreign_keys.sql")),
    ("ddl", include_str!("sql/call_run_ddl.sql")),
    ("ddl_done", include_str!("sql/ddl_done.sql")),
    ("limit", include_str!("sql/limit_statements.sql")),
];

pub(crate) struct Lane<'a> {
    pub(super) recent: &'a Arc<Recent>,
    pub(super) source: &'a Source,
    pub(super) session: ApplySession,
    pub(super) feed: Feed,
    pub(super) check: VersionCheck,
    pub(super) plans: Plans,
    pub(super) batch: Batch,
    pub(super) keyless: keyless::Pending,
    /// When it last continued after having waited for a transaction.
    pub(super) resumed: Instant,
    /// The last transaction of the origin that was sent.
    pub(super) sent: Lsn,
    /// The last transaction that is known not to be a possible orphan, or that was skipped as an orphan.
    pub(super) admitted: Lsn,
    /// The transaction that is being sent.
    pub(super) open: Option<Lsn>,
    /// Its header.
    pub(super) header: Option<Header>,
    /// What it has inserted, while it still comes.
    pub(super) early: Option<Early>,
    /// Whether it began with nothing under way before it: then only its end guards the chain.
    pub(super) first: bool,
    pub(super) bounds: Bounds,
    pub(super) slow: SlowPath,
    pub(super) ddl: RepeatedDdl,
    pub(super) calls: Calls,
    pub(super) way: Way,
    pub(super) applied_any: bool,
}

impl Lane<'_> {
    /// Every DDL makes new plans, and the server keeps the statements of the old ones: now and then all are dropped.
    pub(super) async fn forget_plans(&mut self) -> Step<()> {
        self.settle_all().await?;
        self.session.query("deallocate all").await?;
        self.plans.clear();
        self.forget_procedures();
        Ok(self.prepare().await?)
    }

    /// Has the server plan its statements anew from time to time: a plan that was made while a table was small may read
    /// all of it, and nothing tells when it has grown but its size.
    pub(super) async fn renew_plans(&mut self) -> Step<()> {
        if self.plans.are_old() {
            self.settle_all().await?;
            self.session.query("discard plans").await?;
            self.plans.renewed();
        }
        Ok(())
    }

    /// Waits for everything that is in flight.
    pub(super) async fn settle_all(&mut self) -> Step<()> {
        while self.session.busy() {
            let outcome = self.session.outcome().await?;
            self.settle(outcome)?;
        }
        Ok(())
    }

    /// Whether this lane has applied anything since it was started.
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
                Err(Stop::Failed(failure)) => self.look_closely(*failure).await,
                Err(stop) if is_unfinished(&stop) => self.recover().await,
                step => step,
            };
            match step {
                Ok(()) => {}
                Err(Stop::Failed(failure)) => return Ok(*failure),
                Err(Stop::Broken(error)) => return Err(error),
            }
        }
    }

    /// After a failure: the transaction that failed is applied row by row. Which one of a run that is shows when they
    /// are applied one by one: then the first that was not applied is the one.
    async fn look_closely(&mut self, failure: Failure) -> Step<()> {
        if failure.run && !self.way.is_alone(failure.commit_lsn) && failure.may_be_of_others() {
            let through = self.sent;
            self.recover().await?;
            self.way.go_alone_through(through);
            return Ok(());
        }
        if failure.is_passing() || failure.unreadable {
            return Err(Stop::Failed(Box::new(failure)));
        }
        let expected = failure
            .error
            .as_ref()
            .is_some_and(|error| matches!(error.sqlstate.as_str(), UNMET | "23505"));
        if failure.run && !expected && self.way.run_failed() {
            tracing::warn!(origin = %self.source.origin,
                "runs of transactions are applied one by one from now on: {}", failure.text());
        }
        self.recover().await?;
        tracing::debug!(origin = %self.source.origin, lsn = %failure.commit_lsn,
            "a transaction is applied row by row: {}", failure.text());
        self.slow_transaction(None).await
    }

    /// Gives up what is in flight and goes back to the first transaction that was not applied.
    pub(super) async fn recover(&mut self) -> Step<()> {
        self.give_up().await?;
        (self.sent, self.feed) = begin_behind(self.recent, self.source, &mut self.session).await?;
        Ok(())
    }

    /// Gives up what is in flight; the session may be used again.
    pub(super) async fn give_up(&mut self) -> Step<()> {
        let unprepared = self.session.reset().await?;
        self.plans.forget_statements(&unprepared);
        self.forget_calls(&unprepared);
        (self.open, self.early) = (None, None);
        (self.batch, self.keyless) = (Batch::new(), keyless::Pending::default());
        self.plans.begin();
        for (name, sql) in STATEMENTS {
            if unprepared.iter().any(|statement| statement == name) {
                self.session.prepare(name, sql)?;
            }
        }
        Ok(())
    }

    async fn step(&mut self) -> Step<()> {
        let frame = self.next_frame().await?;
        if !self.admit(&frame).await? {
            return Ok(());
        }
        self.notice_catalog().await?;
        self.look_for_triggers().await?;
        if self.way.is_row_by_row() && frame.is_first() && self.open.is_none() {
            self.send_run().await?;
            self.settle_all().await?;
            if self.feed.is_open()? || frame.commit_lsn() > Some(self.admitted) {
                // Row by row only what is whole.
                self.recover().await?;
                return self.slow_transaction(None).await;
            }
            return self.slow_transaction(Some(frame)).await;
        }
        if self.take_into_run(&frame).await? {
            return Ok(());
        }
        self.send_run().await?;
        if let Some(header) = frame.header() {
            self.begin(&header).await?;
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

    /// See [`Lane::notice_change`]; what was sent before is waited for.
    pub(super) async fn notice_catalog(&mut self) -> Step<()> {
        if self.open.is_none() && self.plans.notice(self.recent.catalog()) {
            self.send_run().await?;
            self.settle_all().await?;
            self.plans.forget();
            self.way.ask_for_triggers();
        }
        Ok(())
    }

    /// Asks whether a trigger may fail at a commit, if that is due.
    async fn look_for_triggers(&mut self) -> Step<()> {
        if self.open.is_none() && self.way.triggers_are_due() {
            self.send_run().await?;
            self.settle_all().await?;
            let late = self.has_deferred_triggers().await?;
            self.way.found_triggers(late);
        }
        Ok(())
    }

    /// The next frame; outcomes that come in while it waits are settled.
    async fn next_frame(&mut self) -> Step<Frame> {
        loop {
            while let Some(outcome) = self.session.known_outcome() {
                self.settle(outcome)?;
            }
            if self.open.is_none()
                && let Some(retry) = self.recent.retries.take(self.source.origin)
            {
                self.send_run().await?;
                self.settle_all().await?;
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
                    self.settle(outcome)?;
                }
                () = self.recent.retries.wait(self.source.origin), if self.open.is_none() => {}
                frame = self.feed.next() => {
                    self.resumed = Instant::now();
                    return Ok(frame?);
                }
            }
        }
    }

    /// An origin whose commits wait for a quorum sends each transaction immediately. Those commits do not wait for the
    /// apply, so transactions gather here instead and are applied in groups. An idle stream is not delayed.
    async fn let_transactions_gather(&mut self) -> Step<()> {
        let node = &self.recent.node;
        let until = self.resumed + Duration::from_millis(node.config.gather_max_ms);
        if self.open.is_none() && node.board.awaits_disk_only(self.source.origin) {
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
    async fn make_room(&mut self) -> Step<()> {
        let config = &self.recent.node.config;
        while self.open.is_none()
            && (self.session.in_flight() >= config.apply_window.max(1)
                || self.session.unsent_bytes() > config.apply_window_bytes)
        {
            let outcome = self.session.outcome().await?;
            self.settle(outcome)?;
        }
        Ok(())
    }

    pub(super) fn settle(&mut self, outcome: Outcome) -> Step<()> {
        match outcome.error {
            None => {
                self.begin_early();
                self.applied(outcome.commit_lsn, outcome.transactions, outcome.ineffective);
                Ok(())
            }
            Some(error) => {
                Err(self.failed(outcome.commit_lsn, error, outcome.failed_ddl, outcome.run))
            }
        }
    }

    /// Everything of the origin through `lsn` is applied here: so many transactions more, with so many rows that
    /// changed nothing.
    pub(super) fn applied(&mut self, lsn: Lsn, transactions: u64, ineffective: u64) {
        let (node, origin) = (&self.recent.node, self.source.origin);
        self.applied_any = true;
        node.applied.advance(origin, lsn);
        node.board.applied(origin, lsn);
        node.metrics.applied(transactions, ineffective);
    }

    /// Decodes a message of the spool.
    pub(super) fn decode<'m>(&self, raw: &'m [u8]) -> Step<Message<'m>> {
        pgoutput::decode(raw).map_err(|error| self.unreadable(&error.into()))
    }

    /// Waits until the transaction may be applied, and sends its guard if others are under way.
    pub(super) async fn begin(&mut self, header: &Header) -> Step<()> {
        if self.plans.are_many() {
            self.forget_plans().await?;
        }
        self.renew_plans().await?;
        self.gate(header).await?;
        // What it had seen may have changed a table.
        self.notice_catalog().await?;
        self.way.begun();
        self.open = Some(header.commit_lsn);
        self.ddl.begin();
        self.plans.begin();
        if self.feed.is_open()? || header.commit_lsn > self.admitted {
            self.early = Some(Early::default());
        } else {
            self.note_begin(header);
        }
        self.header = Some(header.clone());
        self.recent.node.board.sent(self.source.origin, header.commit_lsn, header.commit_time);
        self.first = !self.session.busy();
        if !self.first {
            let previous = self.sent.0.to_be_bytes();
            self.session.execute("begin", &[Parameter::Binary(&previous)], Purpose::Other)?;
        }
        self.session.execute("share_definitions", &[], Purpose::Other)?;
        Ok(())
    }

    /// Remembers that the transaction commits, and up to when it has certainly seen others.
    pub(super) fn note_begin(&mut self, header: &Header) {
        let mut history = self.recent.history();
        self.bounds = Bounds::new(sql_bound(self.seen_until(&history, header, Replaces::Row)));
        recent::note_commit(&mut history, self.source.origin, header, true);
    }

    pub(super) async fn end(&mut self) -> Step<()> {
        self.flush_all()?;
        if self.early.is_some() {
            Box::pin(self.await_whole()).await?;
        }
        if let (Some(commit_lsn), Some(header)) = (self.open.take(), &self.header) {
            let ran_owner_code = self.session.finish_owner_code()?;
            let which = [commit_lsn.0.to_be_bytes(), header.commit_time.0.to_be_bytes()];
            let [lsn, time] = which.each_ref().map(|binary| Parameter::Binary(binary));
            if self.first {
                let previous = self.sent.0.to_be_bytes();
                let guarded = [lsn, time, Parameter::Binary(&previous)];
                self.session.execute("end_first", &guarded, Purpose::Other)?;
            } else {
                self.session.execute("end", &[lsn, time], Purpose::Other)?;
            }
            self.session.sync(commit_lsn);
            self.sent = commit_lsn;
            if ran_owner_code {
                // If it fails, it may have replaced the prepared statements that the next transaction would use.
                self.settle_all().await?;
            }
        }
        Ok(())
    }
}
