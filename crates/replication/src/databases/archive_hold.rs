//! Delays the suspension of a database until the archiver has read its spools.

use std::sync::Arc;

use synapsedb_core::database::{DatabaseId, DatabasePositions};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;

use super::instances::Manager;
use crate::monitoring;

/// Delays suspensions while this node archives.
/// A failed archiver drops the hold, so that active databases do not accumulate.
pub struct ArchiveHold(Arc<Manager>);

impl ArchiveHold {
    pub(super) fn new(manager: Arc<Manager>) -> Self {
        *manager.archived.lock() = Some(DatabasePositions::new());
        Self(manager)
    }

    /// The replication of each database that is active on this node.
    pub fn active(&self) -> Vec<monitoring::Handle> {
        self.0.active()
    }

    /// Records that the transactions of `origin` through `lsn` are archived.
    pub fn advance(&self, database: DatabaseId, origin: NodeId, lsn: Lsn) {
        if let Some(archived) = &mut *self.0.archived.lock() {
            archived.entry(database).or_default().advance(origin, lsn);
        }
    }
}

impl Drop for ArchiveHold {
    fn drop(&mut self) {
        *self.0.archived.lock() = None;
    }
}

/// Whether this node archives, and has received transactions of the database that are not in the archive.
pub(super) fn is_held(manager: &Manager, replication: &monitoring::Handle) -> bool {
    let mut received = replication.spooled();
    received.remove(manager.here());
    manager.archived.lock().as_mut().is_some_and(|archived| {
        let archived = archived.entry(replication.database_id()).or_default();
        received.iter().any(|(origin, lsn)| archived.get(origin) < lsn)
    })
}
