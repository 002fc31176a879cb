//! The slow path: one transaction, row by row. Each row is read and locked, and what becomes of it is decided from its
//! writers; what cannot be written at all goes to the quarantine.
//!
//! The transaction is still one local transaction with its origin's position and time, so it counts as applied exactly
//! once, like every other.

mod anew;
mod content;
mod defined;
mod epochs;
mod exact;
mod grouped;
mod keyless;
mod keyless_sets;
mod known;
mod left_out;
mod log;
mod logged_row;
mod made;
mod own;
mod path;
mod policy;
mod quarantine;
mod retry;
mod rewritten;
mod row;
mod statement;
mod truncate;
mod unique;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::history::Writer;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::wire::backend::ServerError;

use content::Contents;

use super::lane::{Failure, Lane, Step, Stop, UNMET, is_passing};
use super::plan::Plan;
use super::session::{Parameter, StatementAnswer};
use crate::ddl::{self, Ddl, PREFIX as DDL_PREFIX};
use crate::recent::{self, Side, policies};
use crate::spool::{Frame, Header};
use crate::this_node::clock::sql_time;

/// What a lane knows and has for this path alone.
#[derive(Default)]
pub(super) struct SlowPath {
    /// Whether the open transaction comes late.
    late: Option<Late>,
    /// What the change at hand was decided upon without, since it is not applied yet.
    awaits: VersionVector,
    /// What was read of other transactions for the open one.
    contents: Contents,
    /// The tables whose functions name objects without a schema.
    path: BTreeSet<String>,
    /// The session that takes the WAL to the disk for a missing row.
    flusher: Option<Client>,
    own: own::OwnWrites,
    sets: keyless_sets::KeylessSets,
}

impl SlowPath {
    /// A transaction begins.
    fn begin(&mut self) {
        (self.awaits, self.contents, self.own.found, self.sets) = Default::default();
    }
}

/// A transaction that is opened once more, for a change of it that comes out of the quarantine, or is looked at again:
/// later ones of its origin are here.
#[derive(Clone, Copy)]
struct Late {
    /// Whose transaction it is: not always of the lane's origin.
    origin: NodeId,
    /// Whether what the change met may be forgotten.
    forgotten: bool,
    why: Why,
}

/// Why a transaction is opened once more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Why {
    /// A change of it comes out of the quarantine.
    Quarantined,
    /// A change of it is decided upon anew.
    Anew,
}

impl Late {
    fn is_anew(self) -> bool {
        self.why == Why::Anew
    }
}

/// Why a change could not be applied.
pub(super) enum Trouble {
    /// The server refuses it, or it does not fit the local table: it goes to the quarantine.
    Row {
        /// What is wrong.
        reason: String,
        /// The server's code, if it was the server.
        sqlstate: Option<String>,
    },
    /// The transaction as a whole cannot go on now.
    Stop(Stop),
}

impl Trouble {
    pub(super) fn row(reason: impl Into<String>) -> Self {
        Self::Row { reason: reason.into(), sqlstate: None }
    }

    /// The local row is not as it was when the change was decided upon: its transaction begins anew.
    fn unmet(reason: impl Into<String>) -> Self {
        Self::Row { reason: reason.into(), sqlstate: Some(UNMET.to_owned()) }
    }
}

impl From<Stop> for Trouble {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Failed(failure) if !failure.is_passing() && !failure.unreadable => Self::Row {
                reason: failure.text(),
                sqlstate: failure.error.map(|error| error.sqlstate),
            },
            Stop::Failed(_) | Stop::Broken(_) => Self::Stop(stop),
        }
    }
}

impl From<anyhow::Error> for Trouble {
    fn from(error: anyhow::Error) -> Self {
        Self::Stop(Stop::Broken(error))
    }
}

/// The code of a statement that took too long, or that somebody has canceled.
const CANCELED: &str = "57014";

pub(super) type Settled<T> = Result<T, Trouble>;

/// When constraints that can be deferred are checked.
#[derive(Clone, Copy)]
enum Constraints {
    /// At the commit, as they may have been at the origin.
    Deferred,
    /// At every statement, so that the row that violates one is known.
    Immediate,
}

/// What is known of the tables.
#[derive(Clone, Copy)]
enum PlansAre {
    /// The plans of the transactions before.
    Known,
    /// PlansAre that were made for this transaction.
    New,
}

/// What became of an attempt to apply a transaction.
enum Attempt {
    Applied,
    /// A change could not be applied, perhaps for a plan that is out of date.
    Doubtful,
    /// This node has to write something first.
    Premature,
    /// The server refused the commit.
    Refused(Box<ServerError>),
}

impl Lane<'_> {
    /// Applies the first transaction that was not applied. Its first frame may have been read.
    pub(super) async fn slow_transaction(&mut self, mut first: Option<Frame>) -> Step<()> {
        self.recent.node.metrics.slow_transactions.inc();
        let (mut plans, mut constraints) = (PlansAre::Known, Constraints::Deferred);
        self.slow.own.are_sought = true;
        loop {
            let frame = match first.take() {
                Some(frame) => frame,
                None => self.feed.next().await?,
            };
            let header = frame.header().context("the spool goes on in the middle of something")?;
            if !Box::pin(self.admit(&frame)).await? {
                return Ok(());
            }
            self.gate(&header).await?;
            // What it had seen may have changed a table.
            self.notice_change();
            let conflicting = self.way.begin_attempt();
            match self.attempt(frame, &header, plans, constraints).await? {
                Attempt::Applied => {
                    self.way.end_attempt(conflicting);
                    self.slowly_applied(header.commit_lsn);
                    return Ok(());
                }
                Attempt::Premature => {
                    self.must("rollback", &[]).await?;
                    self.write_own().await?;
                    self.recover().await?;
                }
                Attempt::Doubtful => {
                    self.session.reset().await?;
                    self.must("rollback", &[]).await?;
                    self.recover().await?;
                    self.plans.forget();
                    plans = PlansAre::New;
                }
                Attempt::Refused(error) => {
                    let failure = self.failure_of(*error);
                    self.session.reset().await?;
                    self.must("rollback", &[]).await?;
                    self.recover().await?;
                    if matches!(constraints, Constraints::Immediate) {
                        return Err(Stop::Failed(Box::new(failure)));
                    }
                    constraints = Constraints::Immediate;
                }
            }
        }
    }

    fn slowly_applied(&mut self, commit_lsn: Lsn) {
        (self.sent, self.open) = (commit_lsn, None);
        self.way.begun();
        self.applied(commit_lsn, 1, 0);
    }

    async fn attempt(
        &mut self,
        first: Frame,
        header: &Header,
        plans: PlansAre,
        constraints: Constraints,
    ) -> Step<Attempt> {
        self.open_slowly(header, constraints).await?;
        let (mut frame, mut position) = (first, 0);
        loop {
            for raw in frame.messages() {
                if raw.first() == Some(&b'R') {
                    // Collected changes are decoded by the description that they came with.
                    if !self.flush_sets(plans).await? {
                        return Ok(Attempt::Doubtful);
                    }
                    self.plans.name(raw);
                    continue;
                }
                if !self.collect_or_apply(&raw, position, plans).await? {
                    return Ok(Attempt::Doubtful);
                }
                position += 1;
            }
            if frame.is_last() {
                break;
            }
            frame = self.feed.next().await?;
        }
        if !self.flush_sets(plans).await? {
            return Ok(Attempt::Doubtful);
        }
        if !self.slow.own.found.is_empty() {
            return Ok(Attempt::Premature);
        }
        let changes_policy = self.plans.any_named(|plan| plan.is_policy);
        Ok(match self.close_slowly(header, header.commit_lsn).await? {
            Ok(_) => {
                if changes_policy {
                    // Before anybody applies what had seen it.
                    self.recent.catalog_changed();
                }
                Attempt::Applied
            }
            Err(error) => Attempt::Refused(Box::new(error)),
        })
    }

    /// Commits the transaction of `header`, after which the origin is applied up to `position`. What could fail at the
    /// commit fails before it is said which transaction this is.
    async fn close_slowly(
        &mut self,
        header: &Header,
        position: Lsn,
    ) -> Step<Result<StatementAnswer, ServerError>> {
        self.session.finish_owner_code()?;
        self.session.queue("set constraints all immediate", &[])?;
        let (lsn, time) = (position.to_string(), sql_time(header.commit_time));
        let which = [&lsn, &time].map(|text| Parameter::Text(text.as_bytes()));
        self.session.queue(include_str!("../sql/end_apply.sql"), &which)?;
        Ok(self.session.run("commit", &[]).await?)
    }

    /// Opens the transaction of `header`.
    async fn open_slowly(&mut self, header: &Header, constraints: Constraints) -> Step<()> {
        let timing = match constraints {
            Constraints::Deferred => "set constraints all deferred",
            Constraints::Immediate => "set constraints all immediate",
        };
        if self.slow.late.is_none() {
            recent::note_commit(&mut self.recent.history(), self.source.origin, header, true);
            self.recent.node.board.sent(self.source.origin, header.commit_lsn, header.commit_time);
        }
        self.open = Some(header.commit_lsn);
        self.header = Some(header.clone());
        self.ddl.begin();
        self.plans.begin();
        self.slow.begin();
        self.session.fire_triggers_immediately(matches!(constraints, Constraints::Immediate));
        for sql in ["begin", timing, include_str!("../sql/share_definitions.sql")] {
            self.session.queue(sql, &[])?;
        }
        let previous = self.sent.to_string();
        let guard = [Parameter::Text(previous.as_bytes())];
        self.must(include_str!("../sql/begin_apply.sql"), &guard).await?;
        Ok(())
    }

    /// A statement that must succeed, or the transaction fails.
    async fn must(&mut self, sql: &str, parameters: &[Parameter<'_>]) -> Step<StatementAnswer> {
        let answer = self.session.run(sql, parameters).await?;
        answer.map_err(|error| Stop::Failed(Box::new(self.failure_of(error))))
    }

    pub(super) fn failure_of(&self, error: ServerError) -> Failure {
        Failure {
            commit_lsn: self.open.unwrap_or(self.sent),
            error: Some(error),
            reason: String::new(),
            ddl: None,
            run: false,
            unreadable: false,
        }
    }

    /// A statement of a change.
    pub(super) async fn ask(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Settled<StatementAnswer> {
        let begun = Instant::now();
        let limit = Duration::from_millis(self.recent.node.config.row_timeout_ms);
        match self.session.run(sql, parameters).await? {
            Ok(answer) => Ok(answer),
            // Somebody else than its limit has canceled it: that says nothing about the row.
            Err(error) if error.sqlstate == CANCELED && begun.elapsed() < limit => {
                Err(Trouble::Stop(Stop::Failed(Box::new(self.failure_of(error)))))
            }
            Err(error) if is_passing(&error.sqlstate) || error.is_fatal() => {
                Err(Trouble::Stop(Stop::Failed(Box::new(self.failure_of(error)))))
            }
            Err(error) => {
                let sqlstate = Some(error.sqlstate.clone());
                Err(Trouble::Row { reason: error.to_string(), sqlstate })
            }
        }
    }

    /// A statement on a plan's table that returns this many columns, all of type `text`. Of a statement without
    /// columns it is only known whether it has affected any row.
    pub(super) async fn ask_table(
        &mut self,
        plan: usize,
        sql: &str,
        parameters: &[Parameter<'_>],
        columns: usize,
    ) -> Settled<StatementAnswer> {
        match self.plans[plan].has_user_code() {
            true => self.ask_as_owner(plan, sql, parameters, columns).await,
            false => self.ask(sql, parameters).await,
        }
    }

    /// Like [`Lane::ask_table`], but as the table's owner even if the table has no user code.
    async fn ask_as_owner(
        &mut self,
        plan: usize,
        sql: &str,
        parameters: &[Parameter<'_>],
        columns: usize,
    ) -> Settled<StatementAnswer> {
        let statement = self.plans[plan].for_owner(sql, parameters);
        let (statement, large) = statement.map_err(|error| Trouble::row(error.to_string()))?;
        let statement = self.session.owner_statement(statement);
        let sql = match columns {
            0 => statement.count(),
            _ => statement.rows(&vec!["text"; columns]),
        };
        self.ask(&sql, &large).await
    }

    /// A question whose parameters are schema and name of a plan's table.
    async fn ask_of_table(&mut self, plan: usize, sql: &str) -> Settled<StatementAnswer> {
        let Plan { schema, name, .. } = &self.plans[plan];
        let table = [schema.clone().into_bytes(), name.clone().into_bytes()];
        self.ask(sql, &table.each_ref().map(|name| Parameter::Text(name))).await
    }

    /// A change within a savepoint: if it cannot be applied, it goes to the quarantine and the transaction goes on,
    /// unless that may be for a plan which a change of the table has made wrong: then the answer is false.
    async fn guarded(&mut self, raw: &Bytes, position: u32, plans: PlansAre) -> Step<bool> {
        self.session.share(raw);
        let is_done = self.within_savepoint(raw, position, plans).await;
        self.session.unshare();
        is_done
    }

    async fn within_savepoint(
        &mut self,
        raw: &Bytes,
        position: u32,
        plans: PlansAre,
    ) -> Step<bool> {
        self.session.queue("savepoint change", &[])?;
        let changed = self.change(raw).await;
        match changed {
            Ok(()) => {}
            Err(Trouble::Stop(stop)) => return Err(stop),
            Err(Trouble::Row { sqlstate, .. })
                if matches!(plans, PlansAre::Known) || sqlstate.as_deref() == Some(UNMET) =>
            {
                return Ok(false);
            }
            Err(Trouble::Row { sqlstate, .. }) if self.learns_path(raw, sqlstate.as_deref()) => {
                return Ok(false);
            }
            Err(Trouble::Row { reason, sqlstate }) => {
                self.put_aside(raw, position, &reason, sqlstate.as_deref()).await?;
            }
        }
        self.session.queue("release savepoint change", &[])?;
        Ok(true)
    }

    /// Takes back to its savepoint what a change did before it failed, and puts it into the quarantine.
    async fn put_aside(
        &mut self,
        raw: &Bytes,
        position: u32,
        reason: &str,
        sqlstate: Option<&str>,
    ) -> Step<()> {
        self.undo_change().await?;
        self.quarantine(raw, position, reason, sqlstate).await
    }

    async fn undo_change(&mut self) -> Step<()> {
        let unprepared = self.session.reset().await?;
        self.plans.forget_statements(&unprepared);
        self.must("rollback to savepoint change", &[]).await.map(drop)
    }

    async fn change(&mut self, raw: &Bytes) -> Settled<()> {
        let message = self.decode(raw)?;
        match message {
            Message::Change(Change::Truncate { relations, .. }) => {
                self.slow_truncate(&relations).await
            }
            Message::Change(change) => {
                let plan = self.plan(change.relation()).await?;
                self.note_policy(&change)?;
                self.note_slowly(plan, &change);
                self.slow_row(plan, &change).await?;
                self.ask_again(raw)
            }
            Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } => {
                let ddl = Ddl::parse(content).map_err(|error| self.unreadable(&error))?;
                self.slow_ddl(&ddl).await
            }
            Message::LogicalMessage { .. }
            | Message::Begin { .. }
            | Message::Commit { .. }
            | Message::Origin { .. }
            | Message::Relation(_)
            | Message::Type { .. } => Ok(()),
        }
    }

    /// Notes a change of a table's policy.
    fn note_policy(&self, change: &Change<'_>) -> Settled<()> {
        let Some((raw, Some(plan))) = self.plans.named(change.relation()) else { return Ok(()) };
        if self.plans[plan].is_policy
            && let Message::Relation(relation) = self.decode(raw)?
        {
            policies::note(self.recent, &relation, change, self.incoming()?);
        }
        Ok(())
    }

    fn note_slowly(&self, plan: usize, change: &Change<'_>) {
        let Plan { keys, foreign, .. } = &self.plans[plan];
        let Some(header) = &self.header else { return };
        let version = recent::version(self.writer(), header);
        let writer = Writer { version, vector: &header.vector };
        let mut history = self.recent.history();
        if let Some(keys) = keys {
            recent::note(&mut history, keys, change, &writer, Side::Remote);
        }
        let mut orphans = Vec::new();
        foreign.note(&mut history, change, &writer, &mut orphans);
        drop(history);
        self.recent.look_for_orphans(orphans);
    }

    /// A statement whose effect is already here was run on two nodes by hand, and is done.
    async fn slow_ddl(&mut self, ddl: &Ddl) -> Settled<()> {
        match self.ddl(ddl).await {
            Err(Stop::Failed(failure)) if !failure.is_passing() => {
                let there = failure.error.as_ref().is_some_and(|error| {
                    failure.ddl.is_some() && ddl::already_there(&ddl.tag, &error.sqlstate)
                });
                if !there {
                    return Err(Stop::Failed(failure).into());
                }
                tracing::warn!(origin = %self.source.origin, lsn = %failure.commit_lsn,
                    "{} was run here too, its effect is already there: {}", ddl.tag, failure.text());
                self.session.reset().await?;
                self.ask("rollback to savepoint change", &[]).await?;
                Ok(())
            }
            other => other.map_err(Trouble::from),
        }
    }
}

/// A column of a row of the server that cannot be missing.
pub(super) fn column(row: &[Option<Bytes>], column: usize) -> Settled<&str> {
    super::session::text(row, column)
        .map_err(|error| Trouble::Stop(Stop::Broken(anyhow!("{error:#}"))))
}
