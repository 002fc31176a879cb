//! Sets of keyless changes on the slow path, where each change would otherwise scan its table.

use std::collections::BTreeMap;

use bytes::Bytes;
use synapsedb_pg::pgoutput::Message;
use synapsedb_replica::recent::relation_id;

use super::{ChangeError, ChangeResult, PlanAge};
use crate::keyless::{ChangeSet, PENDING_BYTES_MAX, pending_bytes, sql};
use crate::plan::Plan;
use crate::session::Parameter;
use crate::worker::{ApplyResult, ApplyWorker};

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

impl ApplyWorker<'_> {
    /// Like [`Self::apply_or_quarantine`], but may collect a keyless update or delete until [`Self::flush_sets`].
    pub(super) async fn collect_or_apply(
        &mut self,
        raw: &Bytes,
        position: u32,
        plans: PlanAge,
    ) -> ApplyResult<bool> {
        let is_row = matches!(raw.first(), Some(b'I' | b'U' | b'D')) && !self.has_name_clash();
        let plan = self.plans.named(relation_id(raw)).and_then(|(_, plan)| plan).filter(|_| is_row);
        let joins = plan.filter(|plan| match self.decode(raw) {
            Ok(Message::Change(change)) => self.plans[*plan].takes_sets(&change),
            _ => false,
        });
        if self.row_by_row.sets.must_flush(&self.plans, raw, plan, joins)
            && !self.flush_sets(plans).await?
        {
            return Ok(false);
        }
        let Some(plan) = joins else { return self.apply_or_quarantine(raw, position, plans).await };
        self.row_by_row.sets.push(&self.plans, plan, raw, position);
        Ok(true)
    }

    /// Applies the collected changes. A set that fails is halved until the failing change is found. Returns false as
    /// [`ApplyWorker::apply_or_quarantine`] does.
    pub(super) async fn flush_sets(&mut self, plans: PlanAge) -> ApplyResult<bool> {
        for (plan, CollectedChanges { messages, positions }) in self.row_by_row.sets.take() {
            let mut parts = vec![(&messages[..], &positions[..])];
            while let Some((messages, positions)) = parts.pop() {
                if messages.len() < SET_ROWS_MIN {
                    for (raw, position) in messages.iter().zip(positions) {
                        if !self.apply_or_quarantine(raw, *position, plans).await? {
                            return Ok(false);
                        }
                    }
                } else if !self.try_set(plan, messages).await? {
                    let half = messages.len() / 2;
                    parts.push((&messages[half..], &positions[half..]));
                    parts.push((&messages[..half], &positions[..half]));
                }
            }
        }
        Ok(true)
    }

    /// Applies a set within a savepoint, and returns whether that succeeded.
    async fn try_set(&mut self, plan: usize, messages: &[Bytes]) -> ApplyResult<bool> {
        let Some(set) = ChangeSet::new(&self.plans[plan], messages) else { return Ok(false) };
        self.session.queue("savepoint change", &[])?;
        let is_applied = match self.run_set(plan, &set).await {
            Ok(()) => true,
            Err(ChangeError::Transaction(stop)) => return Err(stop),
            Err(ChangeError::Row { .. }) => false,
        };
        if is_applied {
            for raw in messages {
                self.record_in_history(plan, &self.decode_change(raw)?);
            }
        } else {
            self.undo_change().await?;
        }
        self.session.queue("release savepoint change", &[])?;
        Ok(is_applied)
    }

    async fn run_set(&mut self, plan: usize, set: &ChangeSet) -> ChangeResult<()> {
        let sql = sql::apply_set(&self.plans[plan], set);
        if self.plans[plan].has_user_code() {
            return self.query_table(plan, &sql, &set.parameters(), 0).await.map(drop);
        }
        // The scan takes as long as the table is large, which says nothing about any row.
        let limit = include_str!("../sql/limit_statements.sql");
        self.query(limit, &[Parameter::Text(b"0")]).await?;
        let answer = self.query(&sql, &set.parameters()).await?;
        let row_timeout = self.recent.node.config.row_timeout_ms.to_string();
        self.query(limit, &[Parameter::Text(row_timeout.as_bytes())]).await?;
        let missing = answer.rows.first().and_then(|row| super::column(row, 0).ok()?.parse().ok());
        self.recent.node.metrics.applied(0, missing.unwrap_or(0));
        Ok(())
    }
}
