//! Sets of keyless changes on the slow path, where each change would otherwise scan its table.

use std::collections::BTreeMap;

use bytes::Bytes;
use synapsedb_pg::pgoutput::Message;
use synapsedb_replica::recent::relation_id;

use super::quarantine::undo_change;
use super::target::Target;
use super::{PlanAge, Resolver};
use crate::catalog::Catalog;
use crate::failure::{ApplyResult, ChangeError, ChangeResult};
use crate::pipeline::Pipeline;
use crate::plan::Plan;
use crate::plan::keyless::set::ChangeSet;
use crate::plan::keyless::{PENDING_BYTES_MAX, pending_bytes, sql};
use crate::session::{Parameter, text};

/// Fewer changes than this are applied individually, and a missing row is then logged as a conflict.
const SET_ROWS_MIN: usize = 16;

/// The collected changes of one plan, which are all updates or all deletes, and their positions in the transaction.
#[derive(Default)]
struct CollectedChanges {
    messages: Vec<Bytes>,
    positions: Vec<u32>,
}

/// The changes of the open transaction that have not been applied yet, by plan.
#[derive(Default)]
pub(super) struct KeylessSets {
    plans: BTreeMap<usize, CollectedChanges>,
    bytes: usize,
}

impl KeylessSets {
    /// Whether the collected changes must be applied before the message `raw`. `plan` is the plan of its row change,
    /// if known, and `joins` is that plan if the change can be collected.
    fn must_flush(
        &self,
        plans: &[Plan],
        raw: &[u8],
        plan: Option<usize>,
        joins: Option<usize>,
    ) -> bool {
        let must_precede = |(earlier, collected): (&usize, &CollectedChanges)| match plan {
            Some(_) if joins == Some(*earlier) => collected.messages[0].first() != raw.first(),
            Some(plan) => plans[*earlier].must_precede(&plans[plan]),
            None => true,
        };
        self.bytes >= PENDING_BYTES_MAX || self.plans.iter().any(must_precede)
    }

    /// Collects a change of `plans[plan]`.
    fn push(&mut self, plans: &[Plan], plan: usize, raw: &[u8], position: u32) {
        self.bytes += pending_bytes(&plans[plan], raw);
        let collected = self.plans.entry(plan).or_default();
        // A slice would keep its whole block of the spool in memory.
        collected.messages.push(Bytes::copy_from_slice(raw));
        collected.positions.push(position);
    }

    /// Removes and returns all collected changes.
    fn take(&mut self) -> BTreeMap<usize, CollectedChanges> {
        std::mem::take(self).plans
    }
}

impl Resolver {
    /// Like [`Resolver::apply_or_quarantine`], but may collect a keyless update or delete until [`Self::flush_sets`].
    pub(super) async fn collect_or_apply(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        raw: &Bytes,
        position: u32,
        plans: PlanAge,
    ) -> ApplyResult<bool> {
        let is_row =
            matches!(raw.first(), Some(b'I' | b'U' | b'D')) && !self.clashes.has_name_clash();
        let plan =
            pipeline.plans.named(relation_id(raw)).and_then(|(_, plan)| plan).filter(|_| is_row);
        let joins = plan.filter(|plan| match pipeline.input.decode(raw) {
            Ok(Message::Change(change)) => pipeline.plans[*plan].takes_sets(&change),
            _ => false,
        });
        if self.sets.must_flush(&pipeline.plans, raw, plan, joins)
            && !self.flush_sets(pipeline, catalog, plans).await?
        {
            return Ok(false);
        }
        let Some(plan) = joins else {
            return self.apply_or_quarantine(pipeline, catalog, raw, position, plans).await;
        };
        self.sets.push(&pipeline.plans, plan, raw, position);
        Ok(true)
    }

    /// Applies the collected changes. A set that fails is halved until the failing change is found. Like
    /// [`Resolver::apply_or_quarantine`], returns false if an outdated plan may have caused a failure.
    pub(super) async fn flush_sets(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        plans: PlanAge,
    ) -> ApplyResult<bool> {
        for (plan, CollectedChanges { messages, positions }) in self.sets.take() {
            let mut parts = vec![(&messages[..], &positions[..])];
            while let Some((messages, positions)) = parts.pop() {
                if messages.len() < SET_ROWS_MIN {
                    for (raw, position) in messages.iter().zip(positions) {
                        if !self
                            .apply_or_quarantine(pipeline, catalog, raw, *position, plans)
                            .await?
                        {
                            return Ok(false);
                        }
                    }
                } else if !self.try_set(pipeline, plan, messages).await? {
                    let half = messages.len() / 2;
                    parts.push((&messages[half..], &positions[half..]));
                    parts.push((&messages[..half], &positions[..half]));
                }
            }
        }
        Ok(true)
    }

    /// Applies a set within a savepoint, and returns whether that succeeded.
    async fn try_set(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        messages: &[Bytes],
    ) -> ApplyResult<bool> {
        let Some(set) = ChangeSet::new(&pipeline.plans[plan], messages) else { return Ok(false) };
        pipeline.session.queue("savepoint change", &[])?;
        let applied = self.run_set(pipeline, plan, &set).await;
        let is_applied = match applied.map_err(|error| pipeline.limit_retries(error)) {
            Ok(()) => true,
            Err(ChangeError::Transaction(error)) => return Err(error),
            Err(ChangeError::Row { .. }) => false,
        };
        if is_applied {
            for raw in messages {
                self.record_in_history(pipeline, plan, &pipeline.input.decode_change(raw)?);
            }
        } else {
            undo_change(pipeline).await?;
        }
        pipeline.session.queue("release savepoint change", &[])?;
        Ok(is_applied)
    }

    async fn run_set(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        set: &ChangeSet,
    ) -> ChangeResult<()> {
        let has_gap = pipeline.plans[plan].has_keyless_gap(&pipeline.recent.node);
        let sql = sql::apply_set(&pipeline.plans[plan], set, has_gap);
        if pipeline.plans[plan].has_user_code() {
            let target = &mut Target::new(pipeline, plan, self.replay, &mut self.streak)?;
            return target.query_table(&sql, &set.parameters(), 0).await.map(drop);
        }
        // The duration of the scan depends on the table's size, so the row timeout does not apply.
        let limit = include_str!("../sql/limit_statements.sql");
        pipeline.query(limit, &[Parameter::Text(b"0")]).await?;
        let result = pipeline.query(&sql, &set.parameters()).await?;
        let row_timeout = pipeline.recent.node.config.row_timeout_ms.to_string();
        pipeline.query(limit, &[Parameter::Text(row_timeout.as_bytes())]).await?;
        let missing = result.rows.first().and_then(|row| text(row, 0).ok()?.parse().ok());
        pipeline.recent.node.metrics.applied(0, missing.unwrap_or(0));
        Ok(())
    }
}
