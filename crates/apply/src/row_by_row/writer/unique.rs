//! Resolves conflicts on secondary unique keys. The later write keeps the value, and the other row is moved to the
//! conflict log.

use synapsedb_core::change::Value;
use synapsedb_core::history::Writer;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_replica::recent::keys::UniqueIndex;

use super::RowWriter;
use crate::failure::{ChangeError, ChangeResult};
use crate::row_by_row::conflict_log::{Conflict, log_conflict};
use crate::row_by_row::original_transaction::is_direct_write;
use crate::row_by_row::reader::LocalRow;
use crate::row_by_row::statement;
use crate::row_by_row::target::Target;

impl RowWriter {
    /// Removes earlier concurrent rows that hold a unique value of the incoming row, even if that row loses too. If
    /// later rows hold any of the values, returns the latest writer.
    pub(super) async fn remove_unique_conflicts(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
        incoming: RowVersion,
    ) -> ChangeResult<Option<RowVersion>> {
        let mut taken = None;
        for index in target.plan.indexes.clone() {
            if index.is_primary {
                continue;
            }
            let Some(holder) = self.holder(target, new, &index).await? else { continue };
            let Some(version) = holder.version.filter(|_| holder.concurrent) else { continue };
            if version > incoming {
                taken = taken.max(Some(version));
                continue;
            }
            let conflict = Conflict::displacing(&holder, new);
            self.displace(target, &holder, incoming, conflict).await?;
        }
        Ok(taken)
    }

    /// Removes a row that conflicts with the incoming row. Its children become orphans, and concurrent writes must not
    /// restore it.
    pub(super) async fn displace(
        &mut self,
        target: &mut Target<'_>,
        holder: &LocalRow,
        incoming: RowVersion,
        conflict: Conflict<'_>,
    ) -> ChangeResult<()> {
        let row = holder.tuple();
        target.delete_row(&row).await?;
        if self.local_writes.defend_row(target, holder) {
            return Ok(());
        }
        if let Some(version) = holder.version.filter(|_| holder.concurrent) {
            record_tombstone(target, &row, version);
        }
        record_lost_parent(target, &row, incoming);
        log_conflict(target, conflict).await
    }

    /// Handles an index that still rejects the new row: removes the other row, or returns the write that wins.
    ///
    /// If the writer had seen the other row, that row has released the value on the origin but not here: the releasing
    /// change follows this transaction or is quarantined.
    pub(super) async fn resolve_violation(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
        index: &str,
    ) -> ChangeResult<Option<RowVersion>> {
        let Some(found) = target.plan.plain_index(index) else {
            return self.resolve_index_violation(target, new, index, true).await;
        };
        if found.is_primary {
            // Another session has inserted the key in the meantime, so the row is read again.
            return Ok(None);
        }
        let found = found.clone();
        let Some(holder) = self.holder(target, new, &found).await? else { return Ok(None) };
        if holder.concurrent {
            return Ok(None);
        }
        ensure_may_remove_seen_row(target, index).await?;
        target.delete_row(&holder.tuple()).await?;
        let conflict = Conflict::displacing(&holder, new);
        log_conflict(target, conflict.detail("the writer had seen the other row let the value go"))
            .await?;
        Ok(None)
    }

    /// Reads and locks another row that has the new row's values in an index.
    async fn holder(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
        index: &UniqueIndex,
    ) -> ChangeResult<Option<LocalRow>> {
        let Some((condition, parameters)) = statement::holder(target.plan, index, new) else {
            return Ok(None);
        };
        let sql = statement::read(target.plan, &condition);
        self.reader.read_one(target, &sql, &parameters).await
    }
}

/// Fails if the open transaction must be the same on every node. Its writer had seen the conflicting row, so the origin
/// may well have both rows, and removing one would lose an acknowledged write.
pub(super) async fn ensure_may_remove_seen_row(
    target: &Target<'_>,
    index: &str,
) -> ChangeResult<()> {
    if target.source.is_restored || is_direct_write(target).await {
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

/// Records that a row has lost to a concurrent write, so that its present and future children are orphans.
pub(super) fn record_lost_parent(target: &Target<'_>, row: &[Value<'_>], winner: RowVersion) {
    let foreign = &target.plan.foreign;
    if foreign.is_empty() {
        return;
    }
    // The winner's version vector is unknown here, and would only save a check.
    let nothing = VersionVector::new();
    let writer = Writer { version: winner, vector: &nothing };
    let mut orphans = Vec::new();
    foreign.lost(&mut target.recent.history(), row, &writer, &mut orphans);
    target.recent.look_for_orphans(orphans);
}

fn record_tombstone(target: &Target<'_>, row: &[Value<'_>], version: RowVersion) {
    let digest = target.plan.keys.as_ref().and_then(|keys| keys.row(row));
    if let Some(digest) = digest {
        target.recent.history().deleted(digest, version);
    }
}

/// The name of the index in the message of a unique violation.
pub(super) fn violated(reason: &str) -> &str {
    reason.split('"').nth(1).unwrap_or_default()
}
