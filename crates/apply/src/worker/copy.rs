//! Handles a copy of a global transaction: commits the prepared transaction, skips a duplicate, or lets the copy be
//! applied like any other transaction.

use anyhow::Context as _;
use synapsedb_core::two_phase::Gid;
use synapsedb_replica::global::branches::CopyClaim;
use synapsedb_replica::global::{copy, server};
use synapsedb_replica::recent::duplicates::Duplicate;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_spool::{Frame, Header};

use super::ApplyWorker;
use crate::failure::{ApplyError, ApplyResult};
use crate::session::{Parameter, Purpose, SqlFailure};

impl ApplyWorker<'_> {
    /// [`ApplyWorker::admit`] for the copy that starts with `first`.
    pub(super) async fn admit_copy(&mut self, gid: Gid, first: &Frame) -> ApplyResult<bool> {
        let mut header =
            first.header().context("the first frame of a transaction has no header")?;
        if self.pipeline.is_copy(header.commit_lsn) {
            return Ok(true);
        }
        self.flush().await?;
        // Release the claim of an earlier copy whose outcome was lost when a transaction failed.
        self.pipeline.set_copy(None);
        self.pipeline.input.feed().whole().await?;
        if !self.admit_unless_orphan(first).await? {
            return Ok(false);
        }
        self.pipeline.await_delivery(&mut header).await?;
        self.recent.history().published(self.source.origin, header.commit_lsn, gid.origin());
        let (node, claim) = (
            &self.recent.node,
            self.recent.branches.claim(gid.clone(), self.pipeline.session.pid).await,
        );
        let is_known = claim.is_prepared() || self.is_known_to_server(&gid).await?;
        // The order of the checks matters: a transaction is visible before it leaves pg_prepared_xacts.
        if claim.is_prepared() || is_known && server::is_prepared(node, &gid).await? {
            self.commit_prepared(claim, first, &header).await?;
        } else if is_known
            && server::uncommitted(node, std::slice::from_ref(&gid)).await?.is_empty()
        {
            claim.committed();
            self.skip_duplicate(&gid, first, &header).await?;
        } else {
            self.pipeline.set_copy(Some((header.commit_lsn, claim)));
            return Ok(true);
        }
        Ok(false)
    }

    /// Whether the transaction may be prepared or committed here. On a node that has not voted, it is usually neither.
    async fn is_known_to_server(&mut self, gid: &Gid) -> ApplyResult<bool> {
        let (session, gid) = (&mut self.pipeline.session, gid.to_string());
        // Two statements, so that the snapshot of the second follows the first.
        for statement in ["copy_prepared", "copy_recorded"] {
            session.execute(statement, &[Parameter::Text(gid.as_bytes())], Purpose::Lookup)?;
        }
        Ok(!session.run_queued().await?.map_err(SqlFailure)?.rows.is_empty())
    }

    /// Commits the transaction that this node has prepared. If the copy needs conflict resolution, the prepared
    /// transaction is rolled back instead, and the worker returns to the start of the copy in order to apply it.
    async fn commit_prepared(
        &mut self,
        claim: CopyClaim,
        first: &Frame,
        header: &Header,
    ) -> ApplyResult<()> {
        self.notice_catalog().await?;
        self.pipeline.input.open(header);
        self.catalog.begin(&mut self.pipeline);
        self.fast_path.record_commit(&self.pipeline, header);
        match self
            .fast_path
            .record_prepared(&mut self.pipeline, &mut self.catalog, first.clone())
            .await
        {
            Ok(()) => {}
            Err(ApplyError::Failed(failure)) => {
                tracing::debug!(gid = %claim.gid(), "applying a prepared transaction again: {}", failure.text());
                self.recover().await?;
                claim.release();
                server::roll_back(&*self.recent.node.shared_sql().await?, claim.gid()).await?;
                self.pipeline.set_copy(Some((header.commit_lsn, claim)));
                return Ok(());
            }
            Err(broken) => return Err(broken),
        }
        // A failure from here on closes the session, which would otherwise report this position with its next commit.
        let (lsn, time) = (header.commit_lsn.to_string(), sql_time(header.commit_time));
        let position = [&lsn, &time].map(|text| Parameter::Text(text.as_bytes()));
        // No Sync separates the statements, so the server skips the commit if it could not set the position.
        let session = &mut self.pipeline.session;
        session.execute("begin_block", &[], Purpose::Other)?;
        session.execute("end", &position, Purpose::Other)?;
        session.execute("commit_block", &[], Purpose::Other)?;
        session.run(&server::commit_statement(claim.gid()), &[]).await?.map_err(SqlFailure)?;
        self.pipeline.committed(header.commit_lsn);
        claim.committed();
        Ok(())
    }

    /// Skips a copy of a transaction that this node has committed, and records which copy took effect.
    async fn skip_duplicate(
        &mut self,
        gid: &Gid,
        first: &Frame,
        header: &Header,
    ) -> ApplyResult<()> {
        if !self.source.is_restored && !self.recent.node.activity.has_lost_slot() {
            // This node may have published the other copy itself.
            self.pipeline.await_decoded().await?;
        }
        let skipped = (self.source.origin, header.commit_lsn);
        let ended = self.recent.spools.ended().into_values();
        let spools: Vec<_> =
            ended.chain(self.recent.spools.all().into_values().map(|(_, spool)| spool)).collect();
        // The record of the skipped copy is needed even if the history no longer has the other one.
        let mut duplicates = vec![Duplicate { skipped, applied: skipped }];
        for spool in spools.iter().filter(|spool| spool.id().origin != self.source.origin) {
            // All copies have the same commit timestamp.
            let publisher = spool.id().origin;
            let Some(commit) = self.recent.history().commit_at(publisher, header.commit_time)
            else {
                continue;
            };
            if let Ok((mut reader, _)) = ChangeReader::at(spool, commit.lsn).await
                && reader.next_message().await?.and_then(|raw| copy::gid_in(&raw)).as_ref()
                    == Some(gid)
            {
                duplicates.push(Duplicate { skipped, applied: (publisher, commit.lsn) });
            }
        }
        duplicates.iter().for_each(|duplicate| self.recent.duplicates.add(*duplicate));
        tracing::info!(%gid, publisher = %self.source.origin, "skipping a second copy of a global transaction");
        self.skip(first, &duplicates.iter().map(Duplicate::insert_statement).collect::<Vec<_>>())
            .await
    }
}
