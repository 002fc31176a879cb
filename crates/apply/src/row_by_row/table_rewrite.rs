//! Finds the writer of a row after a table rewrite. The server reports the rewriting transaction as the writer, so the
//! actual writer is read from the spools.

use std::sync::Arc;

use bytes::Bytes;
use synapsedb_core::history::Writer;
use synapsedb_core::rewrite::Writers;
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent::rewrites::{self, RewrittenTable};

use super::{ChangeError, ChangeResult, column};
use crate::session::Parameter;
use crate::worker::ApplyWorker;

impl ApplyWorker<'_> {
    /// As [`ApplyWorker::writer_of`], of a row that was rewritten.
    pub(super) async fn writer_before(
        &mut self,
        plan: usize,
        row: &[Option<Bytes>],
    ) -> ChangeResult<(Option<RowVersion>, bool, bool)> {
        // The fast way would fail at the next of these rows too.
        self.mode.met_conflict();
        let Some(digest) = self.plans[plan].local_row_digest(row) else {
            return Ok((None, false, false));
        };
        if self.has_seen_revert(row).await? {
            return Ok((None, false, false));
        }
        let writers = self.writers_before(plan, row).await?;
        let Some(header) = self.cursor.header() else { return Ok((None, false, false)) };
        let forgotten = self.row_by_row.replay.is_pruned();
        match writers.of(digest) {
            Some(version) => {
                let vector = &header.vector;
                let writer = Writer { version: self.incoming()?, vector };
                Ok((Some(version), !writer.has_seen(&version), false))
            }
            // A change out of the quarantine is older than what the spools hold: the rewrite is no younger than the
            // writer that it hides.
            None if forgotten => self.writer_of(plan, row),
            None => Ok((None, false, false)),
        }
    }

    /// Whether the row was copied in a revert of orphans, from a snapshot of which the open transaction had seen
    /// everything. That is the usual case, and saves reading the spools.
    async fn has_seen_revert(&mut self, row: &[Option<Bytes>]) -> ChangeResult<bool> {
        let xmin = [Parameter::Text(column(row, 0)?.as_bytes())];
        let answer = self.query(include_str!("sql/revert_snapshot.sql"), &xmin).await?;
        let (Some(found), Some(header)) = (answer.rows.first(), self.cursor.header()) else {
            return Ok(false);
        };
        let mut seen = header.vector.clone();
        seen.advance(self.source.origin, header.commit_lsn);
        let snapshot = serde_json::from_str(column(found, 0)?);
        Ok(snapshot.is_ok_and(|snapshot| seen.covers(&snapshot)))
    }

    /// Who wrote the rows of a table before the rewrite that this row tells.
    async fn writers_before(
        &mut self,
        plan: usize,
        row: &[Option<Bytes>],
    ) -> ChangeResult<Arc<Writers>> {
        let described = &self.plans[plan];
        let rewritten = RewrittenTable {
            xmin: column(row, 0)?.to_owned(),
            schema: described.schema.clone(),
            table: described.name.clone(),
        };
        let table = self.plans[plan].spool_table();
        let recent = self.recent;
        let mut known = recent.rewrites.writers.lock().await;
        if let Some(known) = known.get(&rewritten) {
            return Ok(known.clone());
        }
        self.await_decoded().await?;
        let mut applied = self.applied_now().await?;
        if row.get(2).is_none_or(Option::is_none) {
            // This very transaction has rewritten the table: what it wrote before counts as well.
            let version = self.incoming()?;
            applied.advance(version.origin, version.lsn);
        }
        let writers = rewrites::writers(recent, table, applied).await;
        let writers = Arc::new(writers.map_err(ChangeError::from)?);
        known.insert(rewritten, writers.clone());
        Ok(writers)
    }
}
