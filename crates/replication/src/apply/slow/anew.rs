//! A row of a table with a policy of its own that a write has met which was not known then: it is decided upon anew.

use synapsedb_core::version::VersionVector;
use synapsedb_pg::pgoutput::Message;

use bytes::Bytes;

use super::{Constraints, Late, Settled, Trouble, Why};
use crate::apply::lane::{Lane, UNMET};
use crate::recent::rechecks::{PlaceOf, Recheck};
use crate::recent::relation_id;
use crate::recent::retries::Anew;

/// How long a row that somebody has locked is waited for.
const LOCKS_WITHIN: &str = "set local lock_timeout = '50ms'";

impl Lane<'_> {
    /// Decides anew upon the rows of a change, between two transactions. What cannot be decided is put into the
    /// quarantine, as it is when it comes.
    pub(super) async fn look_again(&mut self, anew: &Anew) -> Settled<()> {
        let version = anew.version;
        // What all have seen was looked at before.
        let Some(header) = self.remembered(version.origin, version.lsn).await? else {
            return Ok(());
        };
        self.slow.late = Some(Late { origin: version.origin, forgotten: false, why: Why::Anew });
        self.open_slowly(&header, Constraints::Immediate).await?;
        // The lane has other things to do: it is asked again.
        self.ask(LOCKS_WITHIN, &[]).await?;
        self.name(anew.relation.clone());
        self.session.share(&anew.change);
        self.ask("savepoint change", &[]).await?;
        match self.rule_again(&anew.change).await {
            Ok(()) => {}
            Err(Trouble::Row { reason, sqlstate }) if sqlstate.as_deref() != Some(UNMET) => {
                self.put_aside(&anew.change, 0, &reason, sqlstate.as_deref()).await?;
            }
            Err(trouble) => return Err(trouble),
        }
        self.close_late(&header).await
    }

    /// Decides upon the rows of a change that is remembered.
    pub(super) async fn rule_again(&mut self, raw: &Bytes) -> Settled<()> {
        let Message::Change(change) = self.decode(raw)? else { return Ok(()) };
        let plan = self.plan(change.relation()).await?;
        if self.plans[plan].keys.as_ref().is_none_or(|keys| keys.policy().is_none()) {
            return Err(Trouble::unmet("the table has no policy any more"));
        }
        self.ruled_row(plan, &change).await?;
        self.ask_again(raw)
    }

    /// The rows of a change are looked at again when what they were decided upon without is applied.
    pub(super) fn ask_again(&mut self, raw: &Bytes) -> Settled<()> {
        let awaits = std::mem::replace(&mut self.slow.awaits, VersionVector::new());
        if awaits.is_empty() {
            return Ok(());
        }
        if let Some((relation, _)) = self.plans.named(relation_id(raw)) {
            let change = (relation.clone(), raw.clone());
            let recheck = Recheck::new(change, self.incoming()?, PlaceOf::Met, awaits);
            self.recent.rechecks.look_at(vec![recheck]);
        }
        Ok(())
    }
}
