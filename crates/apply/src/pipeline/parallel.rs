//! Switches a pipeline between its own session and the parallel apply workers. Only one side has transactions in
//! flight. While the workers do, the session has no replication origin and must not write.

use synapsedb_replica::this_node::extra_sessions::Use;

use super::{Pipeline, connect};
use crate::failure::{ApplyError, ApplyResult};
use crate::pool::group::GroupStatements;
use crate::pool::{PoolEvent, RELEASE_ORIGIN};

impl Pipeline<'_> {
    /// Whether the session has released the replication origin to the parallel apply workers.
    pub(crate) fn is_parallel(&self) -> bool {
        self.is_parallel
    }

    /// Starts a worker if there is none, and returns whether there is one now.
    pub(crate) async fn find_worker(&mut self) -> ApplyResult<bool> {
        Ok(self.pool.is_busy() || self.pool.has_idle() || self.add_worker().await?)
    }

    /// Waits for the session's transactions, and releases the origin.
    pub(crate) async fn begin_parallel(&mut self) -> ApplyResult<()> {
        if !self.is_parallel {
            self.drain().await?;
            self.session.query(RELEASE_ORIGIN).await?;
            self.is_parallel = true;
        }
        Ok(())
    }

    /// Waits for the groups of the workers, and acquires the origin again.
    pub(crate) async fn end_parallel(&mut self) -> ApplyResult<()> {
        if self.is_parallel {
            while self.pool.is_busy() {
                self.await_pool_event().await?;
            }
            let origin = connect::origin_of(self.recent, self.source);
            connect::take_origin(&mut self.session, &origin).await?;
            self.is_parallel = false;
        }
        Ok(())
    }

    /// Like [`Self::end_parallel`], but ignores groups that were rolled back.
    pub(super) async fn abort_parallel(&mut self) -> ApplyResult<()> {
        loop {
            match self.end_parallel().await {
                Err(ApplyError::Failed(_)) => {}
                ended @ (Ok(()) | Err(ApplyError::Broken(_))) => return ended,
            }
        }
    }

    /// Passes the group that follows everything sent so far to a worker, and waits for a worker if necessary.
    pub(crate) async fn dispatch(&mut self, mut group: GroupStatements) -> ApplyResult<()> {
        assert!(self.is_parallel, "the session must release the origin before a group starts");
        group.previous = self.input.sent();
        self.input.advance(group.last);
        self.recent.node.activity.sent(self.source.origin, group.last, group.last_time);
        while !self.pool.has_idle() && !self.add_worker().await? && self.pool.is_busy() {
            self.await_pool_event().await?;
        }
        self.pool.start(group)
    }

    /// Handles the events of the pool that need no wait.
    pub(crate) async fn poll_pool(&mut self) -> ApplyResult<()> {
        while self.pool.has_event() {
            self.await_pool_event().await?;
        }
        Ok(())
    }

    pub(crate) fn handle_pool_event(&mut self, event: PoolEvent) {
        match event {
            PoolEvent::Committed { last, transactions } => {
                self.recent.node.metrics.parallel_transactions.inc_by(transactions);
                self.input.enable_streaming();
                self.applied(last, transactions, 0);
            }
            PoolEvent::ClosedIdle => {}
        }
    }

    async fn await_pool_event(&mut self) -> ApplyResult<()> {
        let event = self.pool.next_event().await?;
        self.handle_pool_event(event);
        Ok(())
    }

    /// Opens the session of another worker, and returns whether the limits and the server have allowed that.
    async fn add_worker(&mut self) -> ApplyResult<bool> {
        let (recent, source) = (self.recent, self.source);
        if !self.pool.begin_growth(recent.node.config.parallel_apply_workers_max) {
            return Ok(false);
        }
        let Some(permit) = recent.node.scope.server.extra_sessions.try_reserve(Use::Apply) else {
            return Ok(false);
        };
        if !self.is_parallel {
            self.drain().await?;
        }
        let session = match Box::pin(connect::open_parallel(recent, source)).await {
            Ok(session) => session,
            Err(error) => {
                tracing::debug!(origin = %source.origin, "could not start a parallel apply worker: {error:#}");
                return Ok(false);
            }
        };
        // Fails if the server has restarted, in which case it may have lost the dependencies of the next transactions.
        self.session.query("select").await?;
        self.pool.add(recent.clone(), session, connect::origin_of(recent, source), permit)?;
        Ok(true)
    }
}
