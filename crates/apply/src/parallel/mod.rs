//! Collects consecutive transactions into groups for the parallel apply workers (decision 087).
//!
//! The workers do not resolve conflicts. If a group fails, it and all later groups are rolled back, and their
//! transactions are applied serially.

mod statements;
pub(crate) mod transaction;

use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::group::Group;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::parallel::Dependencies;
use synapsedb_spool::Header;

use crate::failure::ApplyResult;
use crate::input::delivery::sql_bound;
use crate::pipeline::Pipeline;
use crate::pool::group::GroupStatements;
use crate::read_waits::ReadWaits;
use statements::StatementCache;
use transaction::{SafeTransaction, keys_of};

/// The largest transaction, and the size at which a group is full. Groups remain in memory until they commit.
pub(crate) const BYTES_MAX: usize = 1 << 20;

/// The group that is being collected.
#[derive(Default)]
struct PendingGroup {
    statements: GroupStatements,
    members: Group,
    bytes: usize,
}

/// Collects and dispatches groups.
#[derive(Default)]
pub(crate) struct Dispatcher {
    pending: Option<PendingGroup>,
    dependencies: Dependencies,
    statements: StatementCache,
    /// The transactions through this LSN have been rolled back, and are applied serially.
    serial_through: Lsn,
}

impl Dispatcher {
    /// Whether the transaction at `lsn` should be applied in parallel, provided that this is safe.
    pub(crate) fn wants(&self, pipeline: &Pipeline<'_>, waits: &ReadWaits, lsn: Lsn) -> bool {
        let config = &pipeline.recent.node.config;
        let pays = || waits.delay_apply() && !pipeline.pool.pacing.is_paused(lease_clock_ms());
        config.parallel_apply_workers_max > 1
            && (config.parallel_apply_force || pays())
            && lsn > self.serial_through
            && !pipeline.source.is_restored
    }

    /// Whether no group is being collected.
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_none()
    }

    /// Clears the statement cache. Must be called when plan numbers are reused.
    pub(crate) fn clear_statements(&mut self) {
        self.statements.clear();
    }

    /// Discards the collected group.
    pub(crate) fn abort(&mut self) {
        (self.pending, self.dependencies) = Default::default();
    }

    /// Falls back to serial apply for the transactions that have already been dispatched.
    pub(crate) fn fall_back(&mut self, pipeline: &mut Pipeline<'_>) {
        self.serial_through = pipeline.input.sent();
        pipeline.pool.pacing.failed(lease_clock_ms());
        pipeline.recent.node.metrics.parallel_fallbacks.inc();
    }

    /// Adds the next transaction, whose dependencies must be applied. Returns false if it may conflict.
    pub(crate) async fn push(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        header: &Header,
        transaction: &SafeTransaction<'_>,
    ) -> ApplyResult<bool> {
        let Some(bound) = transaction.record(pipeline, header).map(sql_bound) else {
            return Ok(false);
        };
        let (node, time) = (&pipeline.recent.node, header.commit_time);
        self.dependencies
            .committed(node.applied.with_visible(|applied| applied.get(pipeline.source.origin)));
        if let Some(pending) = &mut self.pending
            && (transaction.is_alone || !pending.members.takes(time, node.config.apply_group_max))
        {
            self.send(pipeline).await?;
        }
        let new = || PendingGroup { members: Group::of(time), ..PendingGroup::default() };
        let PendingGroup { statements: group, bytes, .. } = self.pending.get_or_insert_with(new);
        for (plan, changes) in &transaction.tables {
            let (plan, mut immediate) = (&pipeline.plans[*plan], 0);
            for change in changes {
                let rows = keys_of(plan, change).into_iter().flatten();
                immediate += usize::from(!self.dependencies.add(plan.digest, rows));
            }
            group.immediate.extend(self.statements.bind(plan, &changes[..immediate], &bound)?);
            group.deferred.extend(self.statements.bind(plan, &changes[immediate..], &bound)?);
            group.rows += changes.len() as u64;
        }
        (group.last, group.last_time) = (header.commit_lsn, time);
        group.transactions += 1;
        *bytes += transaction.bytes;
        if transaction.is_alone || *bytes >= BYTES_MAX || pipeline.pool.pacing.is_full(group.rows) {
            self.send(pipeline).await?;
        }
        Ok(true)
    }

    /// Dispatches the collected group, if any.
    pub(crate) async fn send(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        let Some(PendingGroup { mut statements, .. }) = self.pending.take() else { return Ok(()) };
        statements.awaited = self.dependencies.end_group(statements.last);
        Box::pin(pipeline.dispatch(statements)).await
    }
}
