//! Retries a quarantined change as part of its original transaction: with the original commit timestamp, so that newer
//! rows are kept, and with the original version vector while the conflict history still covers the transaction.

use anyhow::Context as _;
use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_replica::queries;
use synapsedb_replica::recent::retries::{Retry, RetryTarget};
use synapsedb_spool::Header;

use super::{ChangeError, ChangeResult, Constraints};
use crate::session::{Parameter, text};
use crate::worker::{ApplyError, ApplyResult, ApplyWorker};

impl ApplyWorker<'_> {
    /// Tries a change again, between two transactions.
    pub(in super::super) async fn retry(&mut self, retry: Retry) -> ApplyResult<()> {
        let done = match &retry.asked {
            RetryTarget::Quarantined(id) => self.retry_change(*id, retry.origin).await,
            RetryTarget::Resolution(anew) => self.recheck(anew).await,
        };
        self.cursor.close();
        self.row_by_row.replay.end();
        self.plans.begin();
        self.session.unshare();
        let failed = match done {
            Ok(()) => None,
            Err(ChangeError::Row { reason, .. }) => Some(reason),
            // Somebody has a lock: who has asked for it asks again.
            Err(ChangeError::Transaction(ApplyError::Failed(failure)))
                if failure.is_transient() && matches!(retry.asked, RetryTarget::Resolution(_)) =>
            {
                Some(failure.text())
            }
            // The stream does not depend on the retried change, so the worker does not wait.
            Err(ChangeError::Transaction(ApplyError::Failed(failure)))
                if failure.awaited_ddl().is_some() =>
            {
                failure
                    .awaited_ddl()
                    .map(|statement| format!("{statement} has not completed on this node yet"))
            }
            Err(ChangeError::Transaction(stop)) => {
                let reason = match &stop {
                    ApplyError::Failed(failure) => failure.text(),
                    ApplyError::Broken(error) => format!("{error:#}"),
                };
                let _ = retry.answer.send(Err(reason));
                return Err(stop);
            }
        };
        if let Some(reason) = &failed {
            self.session.reset().await?;
            self.run_required("rollback", &[]).await?;
            if let RetryTarget::Quarantined(id) = retry.asked {
                let id = id.to_string();
                let parameters = [&id, reason].map(|text| Parameter::Text(text.as_bytes()));
                self.run_required(include_str!("sql/record_retry.sql"), &parameters).await?;
            }
        }
        let _ = retry.answer.send(failed.map_or(Ok(()), Err));
        Ok(())
    }

    /// Whether the open transaction comes late, after this one of its origin, whose LSN the row does not tell.
    pub(super) fn is_overtaken_by(&self, writer: RowVersion) -> ChangeResult<bool> {
        let RowVersion { commit_time, origin, lsn } = self.incoming()?;
        if !self.row_by_row.replay.is_active() || writer.origin != origin {
            return Ok(false);
        }
        let known = self.recent.history().commit_at(origin, writer.commit_time);
        Ok(known.map_or(writer.commit_time > commit_time, |known| known.lsn > lsn))
    }

    /// The header of a transaction, if everything is remembered that it may have met.
    pub(super) async fn remembered(
        &self,
        origin: NodeId,
        commit_lsn: Lsn,
    ) -> anyhow::Result<Option<Header>> {
        self.recent.wait_rebuilt(origin).await?;
        if !self.recent.history().remembers(origin, commit_lsn) {
            return Ok(None);
        }
        let (_, spool) = self
            .recent
            .spools
            .get(origin)
            .context("the spool of the transaction's origin is not open")?;
        let mut reader = spool.reader_after(Lsn(commit_lsn.0.saturating_sub(1)))?;
        let header = reader.try_next()?.and_then(|frame| self.recent.header(origin, &frame));
        Ok(header.filter(|header| header.commit_lsn == commit_lsn))
    }

    async fn retry_change(&mut self, id: i64, origin: NodeId) -> ChangeResult<()> {
        let (id, of) = (id.to_string(), origin.to_string());
        let parameters = [Parameter::Text(id.as_bytes()), Parameter::Text(of.as_bytes())];
        self.session.request_binary_results();
        let found = self.query(include_str!("sql/quarantined.sql"), &parameters).await?;
        let row = found
            .rows
            .first()
            .ok_or_else(|| ChangeError::row("the change is not in quarantine"))?;
        let [Some(relation), Some(message), ..] = row.as_slice() else {
            return Err(ChangeError::row("the quarantined change has no message"));
        };
        self.check_awaited_statement(&id).await?;
        // The change names its table as it was then, which may be the name of another table now.
        let renamed = self.query(include_str!("sql/renamed_table.sql"), &parameters[..1]).await?;
        if let Some(row) = renamed.rows.first() {
            return Err(ChangeError::row(format!(
                "its table has been renamed to {}; copy the row with `synapsedb verify --repair`",
                text(row, 0)?
            )));
        }
        let commit_lsn: Lsn = text(row, 2)?.parse().map_err(anyhow::Error::from)?;
        let unix_us: i64 = text(row, 3)?.parse().map_err(anyhow::Error::from)?;
        let commit_time = Timestamp::from_unix_us(unix_us);
        let remembered = self.remembered(origin, commit_lsn).await?;
        let forgotten = remembered.is_none();
        self.row_by_row.replay.begin_retry(origin, forgotten);
        // Of what is forgotten nothing is known to have been seen: whatever is newer stays.
        let forgotten = Header { commit_lsn, commit_time, xid: 0, vector: VersionVector::new() };
        let header = remembered.unwrap_or(forgotten);
        self.begin_row_by_row(&header, Constraints::Immediate).await?;
        // The plans keep the relation, and a slice would keep the whole message in memory.
        self.name(Bytes::copy_from_slice(relation));
        self.session.share(message);
        self.query("savepoint change", &[]).await?;
        match origin == self.source.origin {
            true => self.change(message).await?,
            false => self.resolve_again(message).await?,
        }
        self.query(include_str!("sql/keep_gap.sql"), &parameters[..1]).await?;
        self.query(queries::UNQUARANTINE, &parameters[..1]).await?;
        self.commit_replay(&header).await
    }

    /// The open transaction names a relation.
    pub(super) fn name(&mut self, relation: Bytes) {
        if !relation.is_empty() {
            self.plans.name(relation);
        }
    }

    /// Commits a transaction that comes late: the origin is where it was.
    pub(super) async fn commit_replay(&mut self, header: &Header) -> ChangeResult<()> {
        let closed = self.commit_row_by_row(header, self.cursor.sent()).await?;
        closed.map_err(|error| ChangeError::row(error.to_string()))?;
        Ok(())
    }
}
