//! The queue of child rows that may have lost their parent and have not been checked yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use synapsedb_core::version::{RowVersion, VersionVector};
use tokio::sync::Notify;

use super::foreign_keys::{ForeignKey, OrphanCandidates};

/// The pending foreign key checks.
#[derive(Default)]
pub struct OrphanChecks {
    pending: Mutex<BTreeMap<Arc<ForeignKey>, PendingOrphanCheck>>,
    /// Notified when checks are queued.
    pub asked: Notify,
}

/// The pending checks of one foreign key.
#[derive(Debug, Default)]
pub struct PendingOrphanCheck {
    /// The referenced values of each removed parent, with the transaction that deleted it.
    pub values: BTreeMap<Vec<String>, Option<RowVersion>>,
    /// All children must be checked, because too many parents were removed or their values are unknown.
    pub all: bool,
    /// The transactions that must be visible before the check runs.
    pub awaits: VersionVector,
}

impl OrphanChecks {
    /// Queues checks. At most `values_max` parents of a foreign key are checked individually.
    pub(crate) fn look_for(&self, orphans: Vec<OrphanCandidates>, values_max: usize) {
        if orphans.is_empty() {
            return;
        }
        let mut pending = self.pending.lock();
        for OrphanCandidates { key, values, gone, awaits } in orphans {
            let known = pending.entry(key).or_default();
            known.awaits.merge(&awaits);
            match values {
                Some(values) if !known.all && known.values.len() < values_max => {
                    known.values.insert(values, gone);
                }
                Some(values) if known.values.contains_key(&values) => {}
                Some(_) | None => {
                    known.all = true;
                    known.values.clear();
                }
            }
        }
        drop(pending);
        self.asked.notify_one();
    }

    /// Takes the pending checks, except for foreign keys that already have a check waiting; theirs keep accumulating.
    pub fn take_into(&self, waiting: &mut BTreeMap<Arc<ForeignKey>, PendingOrphanCheck>) {
        let mut pending = self.pending.lock();
        let keys: Vec<_> =
            pending.keys().filter(|key| !waiting.contains_key(*key)).cloned().collect();
        waiting.extend(keys.into_iter().filter_map(|key| pending.remove_entry(&key)));
    }
}
