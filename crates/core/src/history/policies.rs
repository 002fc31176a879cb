//! Changes of table policies that an incoming write might not have seen.

use super::write_store::TableEvent;
use super::{Digest, History};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::policy::{Change, Epochs, PolicyDecision, TablePolicy, Write};
use crate::version::VersionVector;

impl History {
    /// Records a change of a table's policy.
    pub fn policy_changed(&mut self, table: Digest, change: Change) {
        self.policies.entry(table).or_default().changed(change);
    }

    /// Whether a change of the table's policy is retained. While one is, all writes to the table are recorded.
    pub fn has_policy_changes(&self, table: Digest) -> bool {
        self.policies.contains_key(&table)
    }

    /// Records that the commit of `publisher` at `lsn` is a copy of a global transaction that ran on the node `ran_on`.
    pub fn published(&mut self, publisher: NodeId, lsn: Lsn, ran_on: NodeId) {
        if publisher != ran_on {
            self.ran_on.insert((publisher, lsn), ran_on);
        }
    }

    /// Resolves all writes to a row of a table whose current policy is `now`; see [`Epochs::settle`].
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

    /// Prunes the policy changes that every future write has seen, with the writes that they supersede; see
    /// [`Epochs::forget`]. `now` has the last known position of each origin.
    pub fn forget_policies(&mut self, stable: &VersionVector, now: &VersionVector) {
        self.policies.retain(|table, epochs| {
            if let Some(last) = epochs.forget(stable, now) {
                self.writes.record(*table, TableEvent::PolicyPruned(last));
            }
            !epochs.is_empty()
        });
    }

    /// The part of `stable` that the spools can discard. Retained policy changes and the rows of retained writes must
    /// remain readable.
    pub fn dispensable(&self, stable: &VersionVector) -> VersionVector {
        let before = |(origin, lsn): (_, Lsn)| {
            let policies = self.policies.values().filter_map(|epochs| epochs.first_of(origin));
            let first = policies.chain(self.writes.least(origin)).min();
            (origin, first.map_or(lsn, |first| lsn.min(Lsn(first.0.saturating_sub(1)))))
        };
        stable.iter().map(before).collect()
    }
}
