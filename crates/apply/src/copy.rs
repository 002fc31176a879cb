//! Handles a copy of a global transaction: commits the prepared transaction, skips a duplicate, or lets the copy be
//! applied like any other transaction.

use anyhow::Context as _;
use synapsedb_core::two_phase::Gid;
use synapsedb_replica::global::branches::CopyClaim;
use synapsedb_replica::global::{copy, server};
use synapsedb_replica::placement::filter::Disposition;
use synapsedb_replica::recent::duplicates::Duplicate;
use synapsedb_replica::recent::relation_id;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_spool::{Frame, Header};

use super::session::Parameter;
use super::worker::{ApplyError, ApplyResult, ApplyWorker};

impl ApplyWorker<'_> {
    /// [`ApplyWorker::admit`] for the copy that starts with `first`.
    pub(super) async fn admit_copy(&mut self, gid: Gid, first: &Frame) -> ApplyResult<bool> {
        let mut header =
            first.header().context("the first frame of a transaction has no header")?;
        if self.copy.as_ref().is_some_and(|(lsn, _)| *lsn == header.commit_lsn) {
            return Ok(true);
        }
        self.send_run().await?;
        self.drain_pipeline().await?;
        // An earlier copy whose outcome was lost with a failed transaction.
        self.copy = None;
        self.feed.whole().await?;
        if !self.admit_unless_orphan(first).await? {
            return Ok(false);
        }
        self.await_delivery(&mut header).await?;
        self.recent.history().published(self.source.origin, header.commit_lsn, gid.origin());
        let (node, claim) =
            (&self.recent.node, self.recent.branches.claim(gid.clone(), self.session.pid).await);
        // In this order: a transaction is visible before it leaves pg_prepared_xacts.
        if claim.is_prepared() || server::is_prepared(node, &gid).await? {
            self.commit_prepared(claim, first, &header).await?;
        } else if server::uncommitted(node, std::slice::from_ref(&gid)).await?.is_empty() {
            claim.committed();
            self.skip_duplicate(&gid, first, &header).await?;
        } else {
            self.copy = Some((header.commit_lsn, claim));
            return Ok(true);
        }
        Ok(false)
    }

    /// Records the GID in the open transaction, if that is a copy.
    pub(super) fn record_copy(&mut self, header: &Header) -> ApplyResult<()> {
        let Some((_, claim)) = self.copy.as_ref().filter(|(lsn, _)| *lsn == header.commit_lsn)
        else {
            return Ok(());
        };
        let gid = claim.gid().to_string();
        self.session
            .queue(include_str!("sql/record_copy.sql"), &[Parameter::Text(gid.as_bytes())])?;
        if claim.is_released() {
            // The vote was durable, so what replaces it must be.
            self.session
                .queue("select pg_catalog.set_config('synchronous_commit', 'local', true)", &[])?;
        }
        Ok(())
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
        self.cursor.open(header);
        self.ddl.begin();
        self.plans.begin();
        self.note_begin(header);
        self.recent.node.activity.sent(self.source.origin, header.commit_lsn, header.commit_time);
        match self.note_changes(first.clone()).await {
            Ok(()) => {}
            Err(ApplyError::Failed(failure)) => {
                tracing::debug!(gid = %claim.gid(), "applying a prepared transaction again: {}", failure.text());
                self.recover().await?;
                claim.release();
                server::roll_back(&*self.recent.node.shared_sql().await?, claim.gid()).await?;
                self.copy = Some((header.commit_lsn, claim));
                return Ok(());
            }
            Err(broken) => return Err(broken),
        }
        // A failure from here on closes the session, which would otherwise report this position with its next commit.
        let (lsn, time) = (header.commit_lsn.to_string(), sql_time(header.commit_time));
        let position = [&lsn, &time].map(|text| Parameter::Text(text.as_bytes()));
        let set = self.session.run(include_str!("sql/end_apply.sql"), &position).await?;
        set.map_err(super::session::SqlFailure)?;
        self.session.query(&server::commit_statement(claim.gid())).await?;
        self.cursor.close();
        self.cursor.advance(header.commit_lsn);
        self.applied(header.commit_lsn, 1, 0);
        claim.committed();
        Ok(())
    }

    /// Records the changes of the open transaction in the conflict history, without applying them.
    async fn note_changes(&mut self, mut frame: Frame) -> ApplyResult<()> {
        loop {
            for raw in frame.messages() {
                match raw.first() {
                    Some(b'R') => self.plans.name(raw),
                    Some(b'I' | b'U' | b'D') => {
                        let plan = self.plan(relation_id(&raw)).await?;
                        if raw[0] == b'U' && self.plans[plan].may_be_recomputed_by_vote() {
                            return Err(self.refuse("it may renumber a row".to_owned()));
                        }
                        if self.disposition(plan, &raw)? == Disposition::Apply {
                            self.note(plan, &[self.decode_change(&raw)?])?;
                        }
                    }
                    Some(b'T') => return Err(self.refuse("it contains TRUNCATE".to_owned())),
                    _ => {}
                }
            }
            if frame.is_last() {
                return Ok(());
            }
            tokio::task::yield_now().await;
            frame = self.feed.next().await?;
        }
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
            self.await_local_decoding().await?;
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
