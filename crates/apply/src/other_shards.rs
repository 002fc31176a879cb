//! Handles the changes of shards that this node does not store completely. They bypass conflict detection.

use bytes::Bytes;
use synapsedb_replica::placement::filter::{Disposition, REPLACE, Replacements};

use crate::failure::ApplyResult;
use crate::pipeline::Pipeline;
use crate::session::{Parameter, Purpose};

/// The state of the open transaction.
#[derive(Default)]
pub(crate) struct OtherShards {
    replacements: Replacements,
    has_changes: bool,
}

impl OtherShards {
    /// Handles a change of such a shard, by skipping or buffering it. Returns false if the change must be applied as
    /// usual.
    pub(crate) fn take(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        raw: &Bytes,
    ) -> ApplyResult<bool> {
        match (disposition(pipeline, plan, raw)?, &pipeline.plans[plan].filter) {
            (Disposition::Apply, _) | (_, None) => return Ok(false),
            (Disposition::Skip, _) => {}
            (Disposition::Replace { .. } | Disposition::Archive, Some(filter)) => {
                let change = pipeline.input.decode_change(raw)?;
                self.replacements.push_change(filter, &change)?;
            }
        }
        self.has_changes = true;
        if self.replacements.is_full() {
            self.flush(pipeline)?;
        }
        Ok(true)
    }

    pub(crate) fn flush(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        if std::mem::take(&mut self.has_changes) {
            pipeline.session.execute("skip_rows", &[], Purpose::Other)?;
        }
        if let Some(rows) = self.replacements.take() {
            pipeline.session.expect_owner_code();
            pipeline.session.queue(REPLACE, &[Parameter::Text(rows.as_bytes())])?;
        }
        Ok(())
    }
}

pub(crate) fn disposition(
    pipeline: &Pipeline<'_>,
    plan: usize,
    raw: &[u8],
) -> ApplyResult<Disposition> {
    let Some(filter) = &pipeline.plans[plan].filter else { return Ok(Disposition::Apply) };
    Ok(filter.disposition(&pipeline.input.decode_change(raw)?))
}
