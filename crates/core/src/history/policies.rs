//! Changes of table policies that an incoming write might not have seen.

use super::write_store::TableEvent;
use super::{Digest, History};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::policy::{Change, Epochs, PolicyDecision, TablePolicy, Write};
use crate::version::VersionVector;

impl History {
    /// The policy of a table was changed.
    pub fn policy_changed(&mut self, table: Digest, change: Change) {
        self.policies.entry(table).or_default().changed(change);
    }

    /// Whether a change of a table's policy is remembered: while one is, all its writes are noted.
    pub fn has_policy_changes(&self, table: Digest) -> bool {
        self.policies.contains_key(&table)
    }

    /// The commit of `publisher` at `lsn` is a copy of a global transaction that ran on the node `ran_on`.
    pub fn published(&mut self, publisher: NodeId, lsn: Lsn, ran_on: NodeId) {
        if publisher != ran_on {
            self.ran_on.insert((publisher, lsn), ran_on);
        }
    }

    /// What all writes on a row make of it, of a table that has the policy `now`: see [`Epochs::settle`].
    pub fn rule<'a>(
        &self,
        table: Digest,
        now: &TablePolicy,
        writes: &[Write<'a>],
    ) -> PolicyDecision {
        let attributed = |write: &Write<'a>| {
            let ran_on = self.ran_on.get(&(write.version.origin, write.version.lsn));
            Write { ran_on: ran_on.copied().unwrap_or(write.ran_on), ..*write }
        };
        let writes: &[_] = &writes.iter().map(attributed).collect::<Vec<_>>();
        match self.policies.get(&table) {
            Some(epochs) => epochs.settle(now, writes),
            None => Epochs::default().settle(now, writes),
        }
    }

    /// Forgets changes of policies that nothing can come without, with the writes that do not count since: see
    /// [`Epochs::forget`]. `now` is up to where transactions of each origin are known.
    pub fn forget_policies(&mut self, stable: &VersionVector, now: &VersionVector) {
        self.policies.retain(|table, epochs| {
            if let Some(last) = epochs.forget(stable, now) {
                self.writes.record(*table, TableEvent::PolicyPruned(last));
            }
            !epochs.is_empty()
        });
    }

    /// What of `stable` the spools need not hold any more: a change of a policy that is remembered is read again, and
    /// so is what a remembered write left.
    pub fn dispensable(&self, stable: &VersionVector) -> VersionVector {
        let before = |(origin, lsn): (_, Lsn)| {
            let policies = self.policies.values().filter_map(|epochs| epochs.first_of(origin));
            let first = policies.chain(self.writes.least(origin)).min();
            (origin, first.map_or(lsn, |first| lsn.min(Lsn(first.0.saturating_sub(1)))))
        };
        stable.iter().map(before).collect()
    }
}
