//! Retries a quarantined change as part of its original transaction: with the original commit timestamp, so that newer
//! rows are kept, and with the original version vector while the conflict history still covers the transaction.

use anyhow::Context as _;
use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::queries;
use synapsedb_replica::recent::retries::{Retry, RetryTarget};
use synapsedb_spool::Header;

use super::name_clash::check_awaited_statement;
use super::replay::Replay;
use super::{Constraints, Resolver, commit_transaction};
use crate::catalog::Catalog;
use crate::failure::{ApplyError, ApplyResult, ChangeError, ChangeResult};
use crate::pipeline::Pipeline;
use crate::session::{Parameter, text};

impl Resolver {
    /// Retries or rechecks a change, between two transactions.
    pub(crate) async fn retry(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        retry: Retry,
    ) -> ApplyResult<()> {
        let done = match &retry.asked {
            RetryTarget::Quarantined(id) => {
                self.retry_change(pipeline, catalog, *id, retry.origin).await
            }
            RetryTarget::Resolution(recheck) => self.recheck(pipeline, catalog, recheck).await,
        };
        pipeline.input.close();
        self.replay = Replay::None;
        pipeline.plans.begin();
        pipeline.session.unshare();
        let failed = match done {
            Ok(()) => None,
            Err(ChangeError::Row { reason, .. }) => Some(reason),
            // Another session holds a lock, or the cause is outside this node. The requester tries again.
            Err(ChangeError::Transaction(ApplyError::Failed(failure)))
                if failure.is_transient()
                    && (!failure.is_local_condition()
                        || matches!(retry.asked, RetryTarget::Resolution(_))) =>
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
            Err(ChangeError::Transaction(error)) => {
                let reason = match &error {
                    ApplyError::Failed(failure) => failure.text(),
                    ApplyError::Broken(error) => format!("{error:#}"),
                };
                let _ = retry.answer.send(Err(reason));
                return Err(error);
            }
        };
        if let Some(reason) = &failed {
            pipeline.roll_back().await?;
            if let RetryTarget::Quarantined(id) = retry.asked {
                let id = id.to_string();
                let parameters = [&id, reason].map(|text| Parameter::Text(text.as_bytes()));
                pipeline.run_required(include_str!("sql/record_retry.sql"), &parameters).await?;
            }
        }
        let _ = retry.answer.send(failed.map_or(Ok(()), Err));
        Ok(())
    }

    async fn retry_change(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        id: i64,
        origin: NodeId,
    ) -> ChangeResult<()> {
        let (id, of) = (id.to_string(), origin.to_string());
        let parameters = [Parameter::Text(id.as_bytes()), Parameter::Text(of.as_bytes())];
        pipeline.session.request_binary_results();
        let found = pipeline.query(include_str!("sql/quarantined.sql"), &parameters).await?;
        let row = found
            .rows
            .first()
            .ok_or_else(|| ChangeError::row("the change is not in quarantine"))?;
        let [Some(relation), Some(message), ..] = row.as_slice() else {
            return Err(ChangeError::row("the quarantined change has no message"));
        };
        check_awaited_statement(pipeline, &id).await?;
        // The change names its table as it was then, which may be the name of another table now.
        let renamed =
            pipeline.query(include_str!("sql/renamed_table.sql"), &parameters[..1]).await?;
        if let Some(row) = renamed.rows.first() {
            return Err(ChangeError::row(format!(
                "its table has been renamed to {}; copy the row with `synapsedb verify --repair`",
                text(row, 0)?
            )));
        }
        let commit_lsn: Lsn = text(row, 2)?.parse().map_err(anyhow::Error::from)?;
        let unix_us: i64 = text(row, 3)?.parse().map_err(anyhow::Error::from)?;
        let commit_time = Timestamp::from_unix_us(unix_us);
        let remembered = retained_header(pipeline, origin, commit_lsn).await?;
        self.replay =
            if remembered.is_some() { Replay::Retry(origin) } else { Replay::PrunedRetry(origin) };
        // Without its version vector, the change counts as having seen nothing, so newer rows are kept.
        let pruned = Header { commit_lsn, commit_time, xid: 0, vector: VersionVector::new() };
        let header = remembered.unwrap_or(pruned);
        self.begin(pipeline, catalog, &header, Constraints::Immediate).await?;
        // The plans keep the relation, and a slice would keep the whole message in memory.
        name_relation(pipeline, Bytes::copy_from_slice(relation));
        pipeline.session.share(message);
        pipeline.query("savepoint change", &[]).await?;
        match origin == pipeline.source.origin {
            true => self.apply_message(pipeline, catalog, message).await?,
            false => self.resolve_again(pipeline, catalog, message).await?,
        }
        pipeline.query(include_str!("sql/keep_gap.sql"), &parameters[..1]).await?;
        pipeline.query(queries::UNQUARANTINE, &parameters[..1]).await?;
        commit_replay(pipeline, &header).await
    }
}

/// The header of a transaction, if the conflict history still has all writes that are concurrent with it.
pub(super) async fn retained_header(
    pipeline: &Pipeline<'_>,
    origin: NodeId,
    commit_lsn: Lsn,
) -> anyhow::Result<Option<Header>> {
    pipeline.recent.wait_rebuilt(origin).await?;
    if !pipeline.recent.history().remembers(origin, commit_lsn) {
        return Ok(None);
    }
    let (_, spool) = pipeline
        .recent
        .spools
        .get(origin)
        .context("the spool of the transaction's origin is not open")?;
    let mut reader = spool.reader_from(commit_lsn)?;
    let header = reader.try_next()?.and_then(|frame| pipeline.recent.header(origin, &frame));
    Ok(header.filter(|header| header.commit_lsn == commit_lsn))
}

/// Registers the Relation message of a replayed change, if it has one.
pub(super) fn name_relation(pipeline: &mut Pipeline<'_>, relation: Bytes) {
    if !relation.is_empty() {
        pipeline.plans.name(relation);
    }
}

/// Commits a replay, which leaves the origin's progress unchanged.
pub(super) async fn commit_replay(
    pipeline: &mut Pipeline<'_>,
    header: &Header,
) -> ChangeResult<()> {
    let closed = commit_transaction(pipeline, header, pipeline.input.sent()).await?;
    closed.map_err(|error| ChangeError::row(error.to_string()))?;
    Ok(())
}
