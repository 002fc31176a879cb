//! A parallel apply worker: a session that writes a group in a transaction block, and commits it in its turn.
//!
//! The session holds the replication origin only for the commit, which determines the origin of all its rows. It
//! sends `COMMIT` only after the server has confirmed that it holds the origin. Therefore no group commits as a local
//! transaction, and any other session that acquires the origin knows that no commit is in progress.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::extra_sessions::SessionPermit;
use tokio::sync::watch;

use super::RELEASE_ORIGIN;
use super::group::{BoundStatement, GroupStatements, OwnedParameter};
use crate::plan::cache::PLANNED_MAX;
use crate::session::{ApplySession, Parameter, Purpose, SqlFailure};

const STATEMENTS: &[(&str, &str)] = &[
    ("begin_block", "begin"),
    ("share_definitions", include_str!("../sql/share_definitions.sql")),
    ("skip_rows", include_str!("../sql/skip_rows.sql")),
    ("acquire_origin", include_str!("sql/acquire_origin.sql")),
    ("end_first", include_str!("../sql/end_first.sql")),
    ("commit_block", "commit"),
    ("release_origin", RELEASE_ORIGIN),
];

/// A session with this many prepared statements is replaced, which bounds the server's memory.
const PREPARED_MAX: usize = 1_000;

/// Becomes true when a group has committed and released the origin. If the group fails, the channel closes instead.
pub(super) type CommitWatch = watch::Receiver<bool>;

/// The place of a group in the commit order. Groups that are known to have committed are omitted.
pub(super) struct Turn {
    pub(super) awaited: Option<CommitWatch>,
    pub(super) predecessor: Option<CommitWatch>,
    pub(super) committed: watch::Sender<bool>,
}

/// How a group has ended.
pub(super) enum GroupResult {
    /// The group has committed. Holds the time that its statements took.
    Committed(Duration),
    /// `COMMIT` was never sent.
    RolledBack(anyhow::Error),
    /// The group may have committed, and the origin's progress may include it even if it has not.
    Unconfirmed(anyhow::Error),
}

/// See the [module](self).
pub(super) struct ParallelWorker {
    recent: Arc<RecentWrites>,
    session: ApplySession,
    origin: String,
    prepared: HashSet<String>,
    /// When the server last discarded its query plans.
    planned: Instant,
    _permit: SessionPermit,
}

impl ParallelWorker {
    pub(super) fn new(
        recent: Arc<RecentWrites>,
        mut session: ApplySession,
        origin: String,
        permit: SessionPermit,
    ) -> Result<Self> {
        STATEMENTS.iter().try_for_each(|(name, sql)| session.prepare(name, sql))?;
        recent.node.metrics.parallel_workers.inc();
        let (prepared, planned) = (HashSet::new(), Instant::now());
        Ok(Self { recent, session, origin, prepared, planned, _permit: permit })
    }

    /// Applies a group. Returns the worker if its session can be used again.
    pub(super) async fn apply(
        mut self,
        group: GroupStatements,
        turn: Turn,
    ) -> (GroupResult, Option<Self>) {
        let busy = match self.write(&group, turn.awaited, turn.predecessor).await {
            Ok(busy) => busy,
            Err(error) => {
                drop(turn.committed);
                let is_usable = self.session.query("rollback").await.is_ok();
                return (GroupResult::RolledBack(error), is_usable.then_some(self));
            }
        };
        if let Err(error) = self.acquire_origin().await {
            // A canceled statement may have acquired the origin nevertheless.
            return (GroupResult::RolledBack(error), None);
        }
        if let Err(error) = self.commit(&group).await {
            return (GroupResult::Unconfirmed(error), None);
        }
        turn.committed.send_replace(true);
        let is_kept = self.prepared.len() < PREPARED_MAX
            && !self.recent.node.scope.server.extra_sessions.is_exceeded();
        (GroupResult::Committed(busy), is_kept.then_some(self))
    }

    /// Writes the rows and waits for the group's turn. Returns the time that the statements took.
    async fn write(
        &mut self,
        group: &GroupStatements,
        awaited: Option<CommitWatch>,
        predecessor: Option<CommitWatch>,
    ) -> Result<Duration> {
        self.session.execute("begin_block", &[], Purpose::Other)?;
        if self.planned.elapsed() >= PLANNED_MAX {
            self.session.queue("discard plans", &[])?;
            self.planned = Instant::now();
        }
        self.session.execute("share_definitions", &[], Purpose::Other)?;
        if group.rows == 0 {
            self.session.execute("skip_rows", &[], Purpose::Other)?;
        }
        let mut busy = self.run(&group.immediate).await?;
        if !group.deferred.is_empty() {
            await_commit(awaited).await?;
            busy += self.run(&group.deferred).await?;
        }
        await_commit(predecessor).await?;
        Ok(busy)
    }

    async fn run(&mut self, statements: &[BoundStatement]) -> Result<Duration> {
        let started = Instant::now();
        for BoundStatement { sql, parameters } in statements {
            if !self.prepared.contains(&sql.name) {
                self.session.prepare(&sql.name, &sql.sql)?;
                self.prepared.insert(sql.name.clone());
            }
            let parameters: Vec<_> = parameters.iter().map(OwnedParameter::as_parameter).collect();
            self.session.execute(&sql.name, &parameters, Purpose::Other)?;
        }
        self.sync().await?;
        Ok(started.elapsed())
    }

    async fn acquire_origin(&mut self) -> Result<()> {
        let name = Parameter::Text(self.origin.as_bytes());
        self.session.execute("acquire_origin", &[name], Purpose::Other)?;
        self.sync().await
    }

    /// Commits the group and releases the origin. No Sync separates the statements, so the server skips the commit if
    /// the check of the commit order fails.
    async fn commit(&mut self, group: &GroupStatements) -> Result<()> {
        let values = [group.last.0, group.last_time.0.cast_unsigned(), group.previous.0]
            .map(u64::to_be_bytes);
        let parameters = values.each_ref().map(|binary| Parameter::Binary(binary));
        self.session.execute("end_first", &parameters, Purpose::Other)?;
        self.session.execute("commit_block", &[], Purpose::Other)?;
        self.session.execute("release_origin", &[], Purpose::Other)?;
        self.sync().await
    }

    async fn sync(&mut self) -> Result<()> {
        self.session.run_queued().await?.map_err(SqlFailure)?;
        Ok(())
    }
}

impl Drop for ParallelWorker {
    fn drop(&mut self) {
        self.recent.node.metrics.parallel_workers.dec();
    }
}

async fn await_commit(group: Option<CommitWatch>) -> Result<()> {
    let Some(mut group) = group else { return Ok(()) };
    let committed = group.wait_for(|committed| *committed).await.map(drop);
    committed.context("an earlier transaction has failed")
}
