//! Relates the changes of a table to the conflict history.

use synapsedb_core::change::Change;
use synapsedb_core::history::Writer;
use synapsedb_replica::recent::{self, RecentWrites, WriteSource};

use super::Plan;
use crate::source::Source;

impl Plan {
    /// Whether the table has a non-default conflict policy.
    pub(crate) fn has_policy(&self) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.policy().is_some())
    }

    /// Why these changes must be applied row by row even if no conflict is known.
    pub(crate) fn slow_path_reason(
        &self,
        source: &Source,
        changes: &[Change<'_>],
    ) -> Option<&'static str> {
        if self.is_policy {
            Some("the transaction changes a conflict policy")
        } else if source.is_restored && self.has_policy() {
            Some("the table has a conflict policy, but no history")
        } else if self.exact.is_some() {
            Some("the table has a deferrable primary key")
        } else {
            let renumbers = changes.iter().any(|change| self.renumbers(change));
            renumbers.then_some("the transaction updates an identity column")
        }
    }

    /// Records all changes in the conflict history, and returns whether any of them may conflict.
    pub(crate) fn record(
        &self,
        recent: &RecentWrites,
        writer: &Writer<'_>,
        changes: &[Change<'_>],
    ) -> bool {
        if self.keys.is_none() && self.foreign.is_empty() {
            return false;
        }
        let (mut history, mut orphans, mut may_conflict) = (recent.history(), Vec::new(), false);
        for change in changes {
            if let Some(keys) = &self.keys {
                may_conflict |=
                    recent::note(&mut history, keys, change, writer, WriteSource::Remote);
            }
            self.foreign.note(&mut history, change, writer, &mut orphans);
        }
        drop(history);
        recent.look_for_orphans(orphans);
        may_conflict
    }
}
