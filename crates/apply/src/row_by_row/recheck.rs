//! Repeats conflict resolution for a row when a concurrent write is discovered late. Applies only to tables with a
//! non-default policy.

use bytes::Bytes;
use synapsedb_pg::pgoutput::Message;
use synapsedb_replica::recent::retries::RepeatedResolution;

use super::original_transaction::plan_of_change;
use super::quarantine::quarantine;
use super::replay::Replay;
use super::retry::{commit_replay, name_relation, retained_header};
use super::target::Target;
use super::{Constraints, Resolver};
use crate::catalog::Catalog;
use crate::failure::{ChangeError, ChangeResult, UNMET};
use crate::pipeline::Pipeline;

/// Limits the wait for a locked row.
const SET_LOCK_TIMEOUT: &str = "set local lock_timeout = '50ms'";

impl Resolver {
    /// Repeats conflict resolution for a change, between two transactions. A change that fails is quarantined.
    pub(super) async fn recheck(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        recheck: &RepeatedResolution,
    ) -> ChangeResult<()> {
        let version = recheck.version;
        // A transaction that all nodes have seen needs no recheck.
        let Some(header) = retained_header(pipeline, version.origin, version.lsn).await? else {
            return Ok(());
        };
        self.replay = Replay::Recheck(version.origin);
        self.begin(pipeline, catalog, &header, Constraints::Immediate).await?;
        // The stream must not stall. After a timeout, the recheck is requested again.
        pipeline.query(SET_LOCK_TIMEOUT, &[]).await?;
        name_relation(pipeline, recheck.relation.clone());
        pipeline.session.share(&recheck.change);
        pipeline.query("savepoint change", &[]).await?;
        match self.resolve_again(pipeline, catalog, &recheck.change).await {
            Ok(()) => {}
            Err(ChangeError::Row { reason, sqlstate }) if sqlstate.as_deref() != Some(UNMET) => {
                quarantine(pipeline, self.replay, &recheck.change, 0, &reason, sqlstate.as_deref())
                    .await?;
            }
            Err(error) => return Err(error),
        }
        commit_replay(pipeline, &header).await
    }

    /// Resolves the conflicts of a change that is already in the conflict history.
    pub(super) async fn resolve_again(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        raw: &Bytes,
    ) -> ChangeResult<()> {
        let Message::Change(change) = pipeline.input.decode(raw)? else { return Ok(()) };
        let plan = plan_of_change(pipeline, catalog, self.replay, &change, raw).await?;
        if !pipeline.plans[plan].has_policy() {
            return Err(ChangeError::unmet("the table no longer has a conflict policy"));
        }
        let target = &mut Target::new(pipeline, plan, self.replay, &mut self.streak)?;
        self.policies.apply(target, &mut self.rows, &change).await?;
        self.policies.schedule_recheck(pipeline, self.replay, raw)
    }
}
