//! The parallel apply workers of one origin, and the groups that they are applying.
//!
//! Each group is a task, and waits only for earlier groups or briefly for a lock. It therefore ends, and releases its
//! locks, regardless of what the apply worker is waiting for.

pub(crate) mod group;
mod worker;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::parallel::Pacing;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::extra_sessions::SessionPermit;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::failure::{ApplyError, ApplyResult, Cause};
use crate::session::ApplySession;
use group::GroupStatements;
use worker::{CommitWatch, GroupResult, ParallelWorker, Turn};

pub(crate) const RELEASE_ORIGIN: &str = include_str!("sql/release_origin.sql");

/// How long an unused worker keeps its session.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The delay after a session could not be opened.
const GROWTH_RETRY: Duration = Duration::from_secs(1);

/// A group that a worker is applying.
struct RunningGroup {
    last: Lsn,
    transactions: u64,
    rows: u64,
    committed: CommitWatch,
    task: JoinHandle<(GroupResult, Option<ParallelWorker>)>,
}

impl Drop for RunningGroup {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The event that [`WorkerPool::next_event`] has waited for.
pub(crate) enum PoolEvent {
    Committed { last: Lsn, transactions: u64 },
    ClosedIdle,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct WorkerPool {
    /// The groups that are being applied, in commit order.
    running: VecDeque<RunningGroup>,
    /// The idle workers, each with the time at which its session is closed, earliest first.
    idle: VecDeque<(Instant, ParallelWorker)>,
    next_growth: Option<Instant>,
    pub(crate) pacing: Pacing,
}

impl WorkerPool {
    pub(crate) fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    pub(crate) fn has_idle(&self) -> bool {
        !self.idle.is_empty()
    }

    /// Whether [`Self::next_event`] would return without waiting.
    pub(crate) fn has_event(&self) -> bool {
        match self.running.front() {
            Some(group) => group.task.is_finished(),
            None => self.idle.front().is_some_and(|(until, _)| *until <= Instant::now()),
        }
    }

    /// Whether a session may be opened now. Unless [`Self::add`] follows, the next attempt is delayed.
    pub(crate) fn begin_growth(&mut self, workers_max: usize) -> bool {
        let may_grow = self.running.len() + self.idle.len() < workers_max
            && self.next_growth.is_none_or(|next| next <= Instant::now());
        if may_grow {
            self.next_growth = Some(Instant::now() + GROWTH_RETRY);
        }
        may_grow
    }

    /// Adds a worker that commits under the replication origin of this name.
    pub(crate) fn add(
        &mut self,
        recent: Arc<RecentWrites>,
        session: ApplySession,
        origin: String,
        permit: SessionPermit,
    ) -> Result<()> {
        let worker = ParallelWorker::new(recent, session, origin, permit)?;
        self.idle.push_back((Instant::now() + IDLE_MAX, worker));
        self.next_growth = None;
        Ok(())
    }

    /// Passes the next group to an idle worker. Fails if there is none.
    pub(crate) fn start(&mut self, group: GroupStatements) -> ApplyResult<()> {
        let GroupStatements { last, transactions, rows, awaited, .. } = group;
        let Some((_, worker)) = self.idle.pop_back() else {
            let reason = "no parallel apply worker is available".to_owned();
            return Err(ApplyError::failed(last, Cause::Refused(reason)));
        };
        let (sender, committed) = watch::channel(false);
        let awaited = self.running.iter().find(|earlier| Some(earlier.last) == awaited);
        let turn = Turn {
            awaited: awaited.map(|earlier| earlier.committed.clone()),
            predecessor: self.running.back().map(|earlier| earlier.committed.clone()),
            committed: sender,
        };
        let task = tokio::spawn(worker.apply(group, turn));
        self.running.push_back(RunningGroup { last, transactions, rows, committed, task });
        Ok(())
    }

    /// Waits until the first group has ended, or closes an unused session. Cancel safe. Never returns without workers.
    ///
    /// # Errors
    /// [`ApplyError::Failed`] if the group was rolled back, as all later groups will be. After
    /// [`ApplyError::Broken`], the origin's progress must be verified.
    pub(crate) async fn next_event(&mut self) -> ApplyResult<PoolEvent> {
        let Some(group) = self.running.front_mut() else {
            match self.idle.front().map(|(until, _)| *until) {
                Some(until) => tokio::time::sleep_until(until).await,
                None => std::future::pending().await,
            }
            self.idle.pop_front();
            return Ok(PoolEvent::ClosedIdle);
        };
        let ended = (&mut group.task).await;
        let (last, transactions, rows) = (group.last, group.transactions, group.rows);
        self.running.pop_front();
        let (result, worker) = ended.context("a parallel apply worker has ended unexpectedly")?;
        let now = Instant::now();
        self.idle.retain(|(until, _)| *until > now);
        self.idle.extend(worker.map(|worker| (now + IDLE_MAX, worker)));
        match result {
            GroupResult::Committed(busy) => {
                self.pacing.committed(lease_clock_ms(), rows, busy.as_micros() as u64);
                Ok(PoolEvent::Committed { last, transactions })
            }
            GroupResult::RolledBack(error) => {
                Err(ApplyError::failed(last, Cause::Refused(format!("{error:#}"))))
            }
            GroupResult::Unconfirmed(error) => Err(ApplyError::Broken(error.context(format!(
                "a parallel apply worker could not confirm the commit of transaction {last}"
            )))),
        }
    }
}
