//! The slow path, which applies one transaction row by row. Each row is read and locked, and conflicts are resolved
//! from the versions of its writes. A change that cannot be applied at all is quarantined.
//!
//! The result is still one local transaction with the origin's LSN and commit timestamp, so the transaction is applied
//! exactly once, like any other.

mod conflict_log;
mod keyless_sets;
mod logged_row;
mod losers;
mod name_clash;
mod original_transaction;
mod policy;
mod quarantine;
mod reader;
mod recheck;
mod replay;
mod retry;
mod statement;
mod streak;
mod target;
mod toast;
mod truncate;
mod writer;

use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::lsn::Lsn;
use synapsedb_ddl::{self as ddl, Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::recent::policies;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_spool::{Frame, Header};

use crate::catalog::Catalog;
use crate::failure::{ApplyError, ApplyResult, Cause, ChangeError, ChangeResult, UNMET};
use crate::input::history_writer;
use crate::other_shards::OtherShards;
use crate::pipeline::Pipeline;
use crate::session::{Parameter, StatementResult};
use keyless_sets::KeylessSets;
use losers::LosersInFlight;
use name_clash::NameClashes;
use original_transaction::plan_of_change;
use policy::PolicyResolver;
use policy::restored::resolve_restored;
use quarantine::{quarantine, undo_change};
use replay::{Replay, incoming_version};
use streak::ConflictStreak;
use target::Target;
use writer::RowWriter;
use writer::keyless::apply_keyless;
use writer::local_writes::LocalWrites;

/// Applies transactions and replays row by row.
#[derive(Default)]
pub(crate) struct Resolver {
    replay: Replay,
    streak: ConflictStreak,
    rows: RowWriter,
    policies: PolicyResolver,
    sets: KeylessSets,
    clashes: NameClashes,
    losers: LosersInFlight,
}

/// When constraints that can be deferred are checked.
#[derive(Clone, Copy)]
pub(crate) enum Constraints {
    /// At the commit, as they may have been at the origin.
    Deferred,
    /// At every statement, so that the row that violates a constraint is known.
    Immediate,
}

/// Whether the plans of an attempt can be out of date.
#[derive(Clone, Copy)]
pub(crate) enum PlanAge {
    /// The plans were built for earlier transactions.
    Cached,
    /// The plans were built for this transaction.
    Fresh,
}

/// The outcome of an attempt to apply a transaction.
pub(crate) enum AttemptOutcome {
    Applied,
    /// A change could not be applied, possibly because its plan is outdated.
    RetryWithFreshPlans,
    /// Transactions of other origins must end first.
    AwaitsLosers,
    /// Local writes must commit first.
    NeedsLocalWrites,
    /// The server refused the commit.
    CommitFailed(ApplyError),
}

impl Resolver {
    /// See [`ConflictStreak::expects_conflict`].
    pub(crate) fn expects_conflict(&self, is_small: bool) -> bool {
        self.streak.expects_conflict(is_small)
    }

    pub(crate) fn local_writes(&mut self) -> &mut LocalWrites {
        self.rows.local_writes()
    }

    pub(crate) fn losers(&mut self) -> &mut LosersInFlight {
        &mut self.losers
    }

    /// Attempts to apply the transaction that begins with `first`. Unless it is applied, the caller must roll back.
    pub(crate) async fn attempt(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        first: Frame,
        header: &Header,
        plans: PlanAge,
        constraints: Constraints,
    ) -> ApplyResult<AttemptOutcome> {
        let streak = self.streak.begin_attempt();
        self.begin(pipeline, catalog, header, constraints).await?;
        let (mut frame, mut position) = (first, 0);
        loop {
            for raw in frame.messages() {
                if raw.first() == Some(&b'R') {
                    // Collected changes must be decoded with the Relation message that preceded them.
                    if !self.flush_sets(pipeline, catalog, plans).await? {
                        return Ok(AttemptOutcome::RetryWithFreshPlans);
                    }
                    pipeline.plans.name(raw);
                    continue;
                }
                if !self.collect_or_apply(pipeline, catalog, &raw, position, plans).await? {
                    return Ok(AttemptOutcome::RetryWithFreshPlans);
                }
                position += 1;
            }
            if frame.is_last() {
                break;
            }
            frame = pipeline.input.feed().next().await?;
        }
        if !self.flush_sets(pipeline, catalog, plans).await? {
            return Ok(AttemptOutcome::RetryWithFreshPlans);
        }
        if !self.losers.is_empty() {
            return Ok(AttemptOutcome::AwaitsLosers);
        }
        if !self.rows.local_writes().is_empty() {
            return Ok(AttemptOutcome::NeedsLocalWrites);
        }
        let changes_policy = pipeline.plans.any_named(|plan| plan.is_policy);
        if let Err(error) = commit_transaction(pipeline, header, header.commit_lsn).await? {
            let error = ApplyError::failed(header.commit_lsn, Cause::Server(error.into()));
            return Ok(AttemptOutcome::CommitFailed(error));
        }
        if changes_policy {
            // This must precede the apply of any transaction that had seen the new policy.
            pipeline.recent.catalog_changed();
        }
        self.streak.end_attempt(streak);
        Ok(AttemptOutcome::Applied)
    }

    /// Opens the transaction of `header`.
    async fn begin(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        header: &Header,
        constraints: Constraints,
    ) -> ApplyResult<()> {
        assert!(
            !pipeline.session.busy(),
            "a transaction is applied row by row only after all earlier transactions have completed"
        );
        let timing = match constraints {
            Constraints::Deferred => "set constraints all deferred",
            Constraints::Immediate => "set constraints all immediate",
        };
        if !self.replay.is_active() {
            pipeline.input.record_commit(&mut pipeline.recent.history(), header, true);
            pipeline.input.open(header);
        } else {
            pipeline.input.reopen(header);
        }
        catalog.begin(pipeline);
        (self.policies, self.sets) = Default::default();
        self.rows.local_writes().clear();
        self.clashes.begin((!self.replay.is_active()).then_some(header.commit_lsn));
        pipeline.session.fire_triggers_immediately(matches!(constraints, Constraints::Immediate));
        for sql in ["begin", timing] {
            pipeline.session.queue(sql, &[])?;
        }
        if self.replay.is_active() || pipeline.needs_definition_lock(header.commit_lsn) {
            pipeline.session.queue(include_str!("../sql/share_definitions.sql"), &[])?;
        }
        if !self.replay.is_active() {
            pipeline.record_copy(header)?;
        }
        let previous = pipeline.input.sent().to_string();
        let guard = [Parameter::Text(previous.as_bytes())];
        pipeline.run_required(include_str!("../sql/begin_apply.sql"), &guard).await?;
        Ok(())
    }

    /// Applies a change within a savepoint, and quarantines it if it fails. Returns false instead if an outdated plan
    /// may be the cause.
    async fn apply_or_quarantine(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        raw: &Bytes,
        position: u32,
        plans: PlanAge,
    ) -> ApplyResult<bool> {
        pipeline.session.share(raw);
        let is_done = self.within_savepoint(pipeline, catalog, raw, position, plans).await;
        pipeline.session.unshare();
        is_done
    }

    async fn within_savepoint(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        raw: &Bytes,
        position: u32,
        plans: PlanAge,
    ) -> ApplyResult<bool> {
        pipeline.session.queue("savepoint change", &[])?;
        let applied = self.apply_message(pipeline, catalog, raw).await;
        match applied.map_err(|error| pipeline.limit_retries(error)) {
            Ok(()) => {}
            Err(ChangeError::Transaction(error)) => return Err(error),
            Err(ChangeError::Row { sqlstate, .. })
                if matches!(plans, PlanAge::Cached)
                    || sqlstate.as_deref() == Some(UNMET)
                    || catalog.learn(&pipeline.plans, raw, sqlstate.as_deref()) =>
            {
                return Ok(false);
            }
            Err(ChangeError::Row { reason, sqlstate }) => {
                quarantine(pipeline, self.replay, raw, position, &reason, sqlstate.as_deref())
                    .await?;
            }
        }
        pipeline.session.queue("release savepoint change", &[])?;
        Ok(true)
    }

    async fn apply_message(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        raw: &Bytes,
    ) -> ChangeResult<()> {
        let message = pipeline.input.decode(raw)?;
        self.clashes.check(pipeline, &message)?;
        match message {
            Message::Change(Change::Truncate { relations, .. }) => {
                self.truncate(pipeline, catalog, &relations).await
            }
            Message::Change(change) => {
                let plan = plan_of_change(pipeline, catalog, self.replay, &change, raw).await?;
                let mut other_shards = OtherShards::default();
                if other_shards.take(pipeline, plan, raw)? {
                    return Ok(other_shards.flush(pipeline)?);
                }
                self.record_policy_change(pipeline, &change)?;
                self.record_in_history(pipeline, plan, &change);
                let target = &mut Target::new(pipeline, plan, self.replay, &mut self.streak)?;
                apply_row(target, &mut self.rows, &mut self.policies, &change).await?;
                self.policies.schedule_recheck(pipeline, self.replay, raw)
            }
            Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } => {
                let ddl = Ddl::parse(content).map_err(|error| pipeline.input.unreadable(&error))?;
                self.apply_ddl_once(pipeline, catalog, &ddl).await
            }
            Message::LogicalMessage { .. } => Ok(pipeline.logical_message(raw)?),
            Message::Begin { .. }
            | Message::Commit { .. }
            | Message::Origin { .. }
            | Message::Relation(_)
            | Message::Type { .. } => Ok(()),
        }
    }

    fn record_policy_change(
        &self,
        pipeline: &Pipeline<'_>,
        change: &Change<'_>,
    ) -> ChangeResult<()> {
        let Some((raw, Some(plan))) = pipeline.plans.named(change.relation()) else {
            return Ok(());
        };
        if pipeline.plans[plan].is_policy
            && let Message::Relation(relation) = pipeline.input.decode(raw)?
        {
            let version = incoming_version(pipeline, self.replay)?;
            policies::note(pipeline.recent, &relation, change, version);
        }
        Ok(())
    }

    fn record_in_history(&mut self, pipeline: &Pipeline<'_>, plan: usize, change: &Change<'_>) {
        let Some(header) = pipeline.input.header() else { return };
        let writer = history_writer(self.replay.origin(pipeline.source), header);
        pipeline.plans[plan].record(pipeline.recent, &writer, std::slice::from_ref(change));
        if let Some(keys) = &pipeline.plans[plan].keys
            && !self.replay.is_active()
        {
            self.losers.add(pipeline.recent, keys, change, &writer);
        }
    }

    /// Skips a statement that has already taken effect, because a user ran it on both nodes.
    async fn apply_ddl_once(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        ddl: &Ddl,
    ) -> ChangeResult<()> {
        match catalog.apply_ddl(pipeline, ddl).await {
            Err(ApplyError::Failed(failure)) if !failure.is_transient() => {
                let exists = failure.sqlstate().is_some_and(|sqlstate| {
                    failure.ddl.is_some() && ddl::already_there(&ddl.tag, sqlstate)
                });
                if !exists {
                    return Err(ApplyError::Failed(failure).into());
                }
                let (lsn, text) = (failure.commit_lsn, failure.text());
                undo_change(pipeline).await?;
                let error = ApplyError::Failed(failure).into();
                Box::pin(self.clashes.accept_existing(pipeline, catalog, ddl, error)).await?;
                tracing::warn!(origin = %pipeline.source.origin, %lsn,
                    "skipping {} because it has already taken effect on this node: {text}", ddl.tag);
                Ok(())
            }
            other => other.map_err(ChangeError::from),
        }
    }
}

async fn apply_row(
    target: &mut Target<'_>,
    rows: &mut RowWriter,
    policies: &mut PolicyResolver,
    change: &Change<'_>,
) -> ChangeResult<()> {
    // The fast path fails on a large object whose owner or grantee has not arrived yet.
    if target.plan.is_large_object_table() {
        target.recent.node.scope.await_roles(target.source.origin, target.header.commit_lsn).await;
    }
    let Some(keys) = &target.plan.keys else {
        return apply_keyless(target, change).await;
    };
    if target.source.is_restored {
        let policy = keys.policy().cloned().unwrap_or_default();
        if Box::pin(resolve_restored(target, rows, &policy, change)).await? {
            return Ok(());
        }
    } else if keys.policy().is_some() {
        return policies.apply(target, rows, change).await;
    }
    rows.apply(target, change).await
}

/// Commits the transaction of `header`, and sets the origin's progress to `position`. Deferred constraints are checked
/// first, because a failure after that step would still advance the progress.
async fn commit_transaction(
    pipeline: &mut Pipeline<'_>,
    header: &Header,
    position: Lsn,
) -> ApplyResult<Result<StatementResult, ServerError>> {
    pipeline.session.finish_owner_code()?;
    pipeline.session.queue("set constraints all immediate", &[])?;
    let (lsn, time) = (position.to_string(), sql_time(header.commit_time));
    let which = [&lsn, &time].map(|text| Parameter::Text(text.as_bytes()));
    pipeline.session.queue(include_str!("../sql/end_apply.sql"), &which)?;
    Ok(pipeline.session.run("commit", &[]).await?)
}
