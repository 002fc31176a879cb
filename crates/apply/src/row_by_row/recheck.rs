//! Repeats conflict resolution for a row when a concurrent write is discovered late. Applies only to tables with a
//! non-default policy.

use bytes::Bytes;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::pgoutput::Message;
use synapsedb_replica::recent::rechecks::{Recheck, RecheckTarget};
use synapsedb_replica::recent::relation_id;
use synapsedb_replica::recent::retries::RepeatedResolution;

use super::{ChangeError, ChangeResult, Constraints};
use crate::worker::{ApplyWorker, UNMET};

/// How long a row that somebody has locked is waited for.
const LOCKS_WITHIN: &str = "set local lock_timeout = '50ms'";

impl ApplyWorker<'_> {
    /// Decides anew upon the rows of a change, between two transactions. What cannot be decided is put into the
    /// quarantine, as it is when it comes.
    pub(super) async fn recheck(&mut self, anew: &RepeatedResolution) -> ChangeResult<()> {
        let version = anew.version;
        // What all have seen was looked at before.
        let Some(header) = self.remembered(version.origin, version.lsn).await? else {
            return Ok(());
        };
        self.row_by_row.replay.begin_recheck(version.origin);
        self.begin_row_by_row(&header, Constraints::Immediate).await?;
        // The apply worker has other things to do: it is asked again.
        self.query(LOCKS_WITHIN, &[]).await?;
        self.name(anew.relation.clone());
        self.session.share(&anew.change);
        self.query("savepoint change", &[]).await?;
        match self.resolve_again(&anew.change).await {
            Ok(()) => {}
            Err(ChangeError::Row { reason, sqlstate }) if sqlstate.as_deref() != Some(UNMET) => {
                self.undo_and_quarantine(&anew.change, 0, &reason, sqlstate.as_deref()).await?;
            }
            Err(trouble) => return Err(trouble),
        }
        self.commit_replay(&header).await
    }

    /// Decides upon the rows of a change that is remembered.
    pub(super) async fn resolve_again(&mut self, raw: &Bytes) -> ChangeResult<()> {
        let Message::Change(change) = self.decode(raw)? else { return Ok(()) };
        let plan = self.plan_of_change(&change, raw).await?;
        if self.plans[plan].keys.as_ref().is_none_or(|keys| keys.policy().is_none()) {
            return Err(ChangeError::unmet("the table no longer has a conflict policy"));
        }
        self.apply_with_policy(plan, &change).await?;
        self.schedule_recheck(raw)
    }

    /// The rows of a change are looked at again when what they were decided upon without is applied.
    pub(super) fn schedule_recheck(&mut self, raw: &Bytes) -> ChangeResult<()> {
        let awaits = std::mem::replace(&mut self.row_by_row.awaits, VersionVector::new());
        if awaits.is_empty() {
            return Ok(());
        }
        if let Some((relation, _)) = self.plans.named(relation_id(raw)) {
            let change = (relation.clone(), raw.clone());
            let recheck = Recheck::new(change, self.incoming()?, RecheckTarget::Met, awaits);
            self.recent.rechecks.look_at(vec![recheck]);
        }
        Ok(())
    }
}
