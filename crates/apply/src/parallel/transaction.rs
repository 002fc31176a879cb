//! Decodes a transaction if everything in it is known to be safe for parallel apply.
//!
//! A change is safe if its statement runs no user code, and fails or waits for a lock whenever an uncommitted earlier
//! transaction would have changed its result.

use std::collections::BTreeMap;

use synapsedb_core::change::{Change, Value};
use synapsedb_core::history::{Digest, WriteScope};
use synapsedb_core::time::Timestamp;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::placement::filter::Disposition;
use synapsedb_replica::recent::{old_values, outcome, relation_id};
use synapsedb_replica::terms::marker::Marker;
use synapsedb_replica::writer_settings;
use synapsedb_spool::{Frame, Header};

use crate::input::history_writer;
use crate::pipeline::Pipeline;
use crate::plan::Plan;

/// A complete transaction that a parallel apply worker can apply.
pub(crate) struct SafeTransaction<'f> {
    /// Consecutive changes of one table, with the number of its plan. Rows of other nodes' shards are omitted.
    pub(super) tables: Vec<(usize, Vec<Change<'f>>)>,
    pub(super) bytes: usize,
    /// Whether the transaction needs its own group. Only single-frame transactions are grouped, because the writer of a
    /// grouped row must be looked up in the spool.
    pub(super) is_alone: bool,
}

impl<'f> SafeTransaction<'f> {
    /// Decodes a transaction. Returns `None` if it must be applied serially; serial apply also builds missing plans.
    pub(crate) fn decode(pipeline: &Pipeline<'_>, frames: &'f [Frame]) -> Option<Self> {
        let mut transaction = Self { tables: Vec::new(), bytes: 0, is_alone: frames.len() > 1 };
        let mut plans = BTreeMap::new();
        for raw in frames.iter().flat_map(Frame::message_slices) {
            transaction.bytes += raw.len();
            match raw.first()? {
                b'R' => {
                    plans.insert(relation_id(raw), pipeline.plans.known(raw));
                }
                b'I' | b'U' | b'D' => {
                    let Ok(Message::Change(change)) = pgoutput::decode(raw) else { return None };
                    transaction.push(pipeline, (*plans.get(&relation_id(raw))?)?, change)?;
                }
                _ if has_no_effect(raw) => {}
                _ => return None,
            }
        }
        (!plans.is_empty()).then_some(transaction)
    }

    fn push(&mut self, pipeline: &Pipeline<'_>, number: usize, change: Change<'f>) -> Option<()> {
        let plan = &pipeline.plans[number];
        match plan.filter.as_ref().map(|filter| filter.disposition(&change)) {
            Some(Disposition::Replace { .. } | Disposition::Archive) => return None,
            Some(Disposition::Skip) => return Some(()),
            Some(Disposition::Apply) | None => {}
        }
        if !is_safe(plan, &change)
            || plan.slow_path_reason(pipeline.source, std::slice::from_ref(&change)).is_some()
        {
            return None;
        }
        match self.tables.last_mut() {
            Some((last, changes)) if *last == number => changes.push(change),
            Some(_) | None => self.tables.push((number, vec![change])),
        }
        Some(())
    }

    /// Records the transaction in the conflict history, and returns the latest commit time of a row that it may
    /// overwrite; `None` if it may conflict.
    pub(super) fn record(&self, pipeline: &Pipeline<'_>, header: &Header) -> Option<Timestamp> {
        let mut changes = self.tables.iter().flat_map(|(_, changes)| changes);
        let omits_values = changes
            .any(|change| change.rows().1.is_some_and(|new| new.contains(&Value::Unchanged)));
        let scope = if omits_values { WriteScope::Part } else { WriteScope::Row };
        let mut history = pipeline.recent.history();
        let bound = pipeline.input.seen_until(&history, header, scope);
        pipeline.input.record_commit(&mut history, header, self.is_alone);
        drop(history);
        let writer = history_writer(pipeline.source.origin, header);
        let may_conflict = self
            .tables
            .iter()
            .any(|(plan, changes)| pipeline.plans[*plan].record(pipeline.recent, &writer, changes));
        (!may_conflict).then_some(bound)
    }
}

/// The old and the new primary key of a change.
pub(super) fn keys_of(plan: &Plan, change: &Change<'_>) -> [Option<Digest>; 2] {
    let (old, new) = change.rows();
    [old.map(old_values), new.map(Vec::as_slice)].map(|row| plan.keys.as_ref()?.row(row?))
}

/// Whether parallel apply can ignore a message. Markers are recorded on receipt, and the writer's settings affect only
/// user code.
fn has_no_effect(raw: &[u8]) -> bool {
    Marker::decode(raw).is_some()
        || outcome::mark(raw).is_some()
        || pgoutput::logical_content(raw, writer_settings::PREFIX).is_some()
}

fn is_safe(plan: &Plan, change: &Change<'_>) -> bool {
    let is_plain = !plan.has_user_code()
        && !plan.has_triggers
        && !plan.has_policy()
        && (plan.schema != "synapsedb" || plan.name == "probe");
    // Without a key, a missing row is not an error, so a change could silently precede the insert of its row.
    let has_key = plan.has_versions() && plan.keys.is_some();
    is_plain
        && match change {
            Change::Insert { new, .. } => new.len() == plan.width(),
            Change::Update { new, .. } => {
                has_key && new.len() == plan.width() && !plan.changes_unassigned(change)
            }
            Change::Delete { .. } => has_key,
            Change::Truncate { .. } => false,
        }
}
