//! Resolves conflicts on secondary unique keys. The later write keeps the value, and the other row is moved to the
//! conflict log.

use synapsedb_core::change::Value;
use synapsedb_core::history::Writer;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_replica::recent::keys::UniqueIndex;

use super::conflict_log::Conflict;
use super::row::LocalRow;
use super::{ChangeError, ChangeResult, statement};
use crate::worker::ApplyWorker;

impl ApplyWorker<'_> {
    /// Removes the rows that hold a unique value of the incoming row and were written earlier, unseen. Whether the
    /// incoming row stays itself does not matter: its claim counts. Answers the latest writer that holds one of the
    /// values and is later, if there is one.
    pub(super) async fn remove_unique_conflicts(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        incoming: RowVersion,
    ) -> ChangeResult<Option<RowVersion>> {
        let mut taken = None;
        for index in self.plans[plan].indexes.clone() {
            if index.is_primary {
                continue;
            }
            let Some(holder) = self.holder(plan, new, &index).await? else { continue };
            let Some(version) = holder.version.filter(|_| holder.concurrent) else { continue };
            if version > incoming {
                taken = taken.max(Some(version));
                continue;
            }
            let conflict = Conflict::new("unique", "apply_remote").remote(new).local(Some(&holder));
            self.take_place(plan, &holder, incoming, conflict).await?;
        }
        Ok(taken)
    }

    /// Removes a row that is in the way of the incoming one. Its children are orphans, and what was written to it
    /// unseen must not bring it back.
    pub(super) async fn take_place(
        &mut self,
        plan: usize,
        holder: &LocalRow,
        incoming: RowVersion,
        conflict: Conflict<'_>,
    ) -> ChangeResult<()> {
        let row = holder.tuple();
        self.delete_here(plan, &row).await?;
        if self.defend_row(plan, holder) {
            return Ok(());
        }
        if let Some(version) = holder.version.filter(|_| holder.concurrent) {
            self.record_tombstone(plan, &row, version);
        }
        self.record_lost_parent(plan, &row, incoming);
        self.log(plan, conflict).await
    }

    /// An index still refuses the new row. Its place is free afterwards, or the row gives way to the answered write.
    ///
    /// The row that holds the value was written by somebody whom the writer had seen, who let it go since then there
    /// and not here; what it became waits behind this transaction or in the quarantine.
    pub(super) async fn free_place(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        index: &str,
    ) -> ChangeResult<Option<RowVersion>> {
        let Some(found) = self.plans[plan].plain_index(index) else {
            return self.free_defined_place(plan, new, index, true).await;
        };
        if found.is_primary {
            // Another session inserted the key since it was looked for: the row is read again.
            return Ok(None);
        }
        let found = found.clone();
        let Some(holder) = self.holder(plan, new, &found).await? else { return Ok(None) };
        if holder.concurrent {
            return Ok(None);
        }
        self.ensure_may_remove_seen_row(index).await?;
        self.delete_here(plan, &holder.tuple()).await?;
        let conflict = Conflict::new("unique", "apply_remote").remote(new).local(Some(&holder));
        self.log(plan, conflict.detail("the writer had seen the other row let the value go"))
            .await?;
        Ok(None)
    }

    /// Fails if the open transaction must be the same on every node. Its writer had seen the row that the index finds
    /// in the way, so the origin may well have both rows, and removing one would lose an acknowledged write.
    pub(super) async fn ensure_may_remove_seen_row(&mut self, index: &str) -> ChangeResult<()> {
        if self.source.is_restored || self.is_direct_write().await {
            return Ok(());
        }
        Err(ChangeError::Row {
            reason: format!(
                "the row conflicts in index \"{index}\" with an existing row that was not written concurrently; \
                 the existing row is unchanged"
            ),
            sqlstate: Some("23505".to_owned()),
        })
    }

    /// A row loses its place to the write of this version, unseen: its children are orphans, also those that come
    /// later.
    pub(super) fn record_lost_parent(&self, plan: usize, row: &[Value<'_>], winner: RowVersion) {
        let foreign = &self.plans[plan].foreign;
        if foreign.is_empty() {
            return;
        }
        // What the winner had seen is not known here, and only saves a look.
        let nothing = VersionVector::new();
        let writer = Writer { version: winner, vector: &nothing };
        let mut orphans = Vec::new();
        foreign.lost(&mut self.recent.history(), row, &writer, &mut orphans);
        self.recent.look_for_orphans(orphans);
    }

    pub(super) fn record_tombstone(&self, plan: usize, row: &[Value<'_>], version: RowVersion) {
        let digest = self.plans[plan].keys.as_ref().and_then(|keys| keys.row(row));
        if let Some(digest) = digest {
            self.recent.history().deleted(digest, version);
        }
    }

    /// Reads and locks the row that holds the values of an index in the place of the new one.
    async fn holder(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        index: &UniqueIndex,
    ) -> ChangeResult<Option<LocalRow>> {
        let Some((condition, parameters)) = statement::holder(&self.plans[plan], index, new) else {
            return Ok(None);
        };
        let sql = statement::read(&self.plans[plan], &condition);
        self.read_one(plan, &sql, &parameters).await
    }
}

/// The name of the index in the message of a unique violation.
pub(super) fn violated(reason: &str) -> &str {
    reason.split('"').nth(1).unwrap_or_default()
}
