//! Finds the writer of a row after a table rewrite. The server reports the rewriting transaction as the writer, so the
//! actual writer is read from the spools.

use std::sync::Arc;

use bytes::Bytes;
use synapsedb_core::rewrite::Writers;
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent::rewrites::{self, RewrittenTable};

use super::writer_of;
use crate::failure::ChangeResult;
use crate::row_by_row::target::Target;
use crate::session::{Parameter, text};

/// Like `writer_of`, for a row of a rewritten table.
pub(super) async fn writer_before(
    target: &mut Target<'_>,
    row: &[Option<Bytes>],
) -> ChangeResult<(Option<RowVersion>, bool, bool)> {
    // The fast path would also fail on the table's other rows.
    target.record_conflict();
    let Some(digest) = target.plan.local_row_digest(row) else {
        return Ok((None, false, false));
    };
    if has_seen_revert(target, row).await? {
        return Ok((None, false, false));
    }
    let writers = writers_before(target, row).await?;
    let pruned = target.replay.is_pruned();
    match writers.of(digest) {
        Some(version) => Ok((Some(version), !target.writer().has_seen(&version), false)),
        // The retried change is older than the spools. The rewrite is then the best estimate of the hidden writer.
        None if pruned => writer_of(target, row).await,
        None => Ok((None, false, false)),
    }
}

/// Whether a revert of orphans copied the row from a snapshot, and the open transaction had seen every commit in that
/// snapshot. This is the usual case, and the spools then need not be read.
async fn has_seen_revert(target: &mut Target<'_>, row: &[Option<Bytes>]) -> ChangeResult<bool> {
    let xmin = [Parameter::Text(text(row, 0)?.as_bytes())];
    let result = target.query(include_str!("sql/revert_snapshot.sql"), &xmin).await?;
    let Some(found) = result.rows.first() else {
        return Ok(false);
    };
    let mut seen = target.header.vector.clone();
    seen.advance(target.source.origin, target.header.commit_lsn);
    let snapshot = serde_json::from_str(text(found, 0)?);
    Ok(snapshot.is_ok_and(|snapshot| seen.covers(&snapshot)))
}

/// The writers of a table's rows before the rewrite that produced this row.
async fn writers_before(
    target: &mut Target<'_>,
    row: &[Option<Bytes>],
) -> ChangeResult<Arc<Writers>> {
    let plan = target.plan;
    let rewritten = RewrittenTable {
        xmin: text(row, 0)?.to_owned(),
        schema: plan.schema.clone(),
        table: plan.name.clone(),
    };
    let table = target.plan.spool_table();
    let recent = target.recent;
    let mut known = recent.rewrites.writers.lock().await;
    if let Some(known) = known.get(&rewritten) {
        return Ok(known.clone());
    }
    target.await_decoded().await?;
    let mut applied = target.applied_now().await?;
    if row.get(2).is_none_or(Option::is_none) {
        // The open transaction has rewritten the table, so its own earlier writes count too.
        let version = target.incoming();
        applied.advance(version.origin, version.lsn);
    }
    let writers = rewrites::writers(recent, table, applied).await;
    let writers = Arc::new(writers?);
    known.insert(rewritten, writers.clone());
    Ok(writers)
}
