//! Handles the changes of shards that this node does not store completely. They bypass conflict detection.

use bytes::Bytes;
use synapsedb_replica::placement::filter::{Disposition, REPLACE, Replacements};

use super::session::{Parameter, Purpose};
use super::worker::{ApplyResult, ApplyWorker};

/// The state of the open transaction.
#[derive(Default)]
pub(super) struct OtherShards {
    replacements: Replacements,
    has_changes: bool,
}

impl ApplyWorker<'_> {
    pub(super) fn disposition(&self, plan: usize, raw: &[u8]) -> ApplyResult<Disposition> {
        let Some(filter) = &self.plans[plan].filter else { return Ok(Disposition::Apply) };
        Ok(filter.disposition(&self.decode_change(raw)?))
    }

    /// Returns false if the change must be applied as usual.
    pub(super) fn take_other_shard(&mut self, plan: usize, raw: &Bytes) -> ApplyResult<bool> {
        match (self.disposition(plan, raw)?, &self.plans[plan].filter) {
            (Disposition::Apply, _) | (_, None) => return Ok(false),
            (Disposition::Skip, _) => {}
            (Disposition::Replace { .. } | Disposition::Archive, Some(filter)) => {
                let change = self.decode_change(raw)?;
                self.other_shards.replacements.push_change(filter, &change)?;
            }
        }
        self.other_shards.has_changes = true;
        if self.other_shards.replacements.is_full() {
            self.flush_other_shards()?;
        }
        Ok(true)
    }

    pub(super) fn flush_other_shards(&mut self) -> ApplyResult<()> {
        if std::mem::take(&mut self.other_shards.has_changes) {
            self.session.execute("skip_rows", &[], Purpose::Other)?;
        }
        if let Some(rows) = self.other_shards.replacements.take() {
            self.session.expect_owner_code();
            self.session.queue(REPLACE, &[Parameter::Text(rows.as_bytes())])?;
        }
        Ok(())
    }
}
