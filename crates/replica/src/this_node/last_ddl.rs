//! Tracks how far into each origin's stream the DDL on this node reaches.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use synapsedb_cluster::postgres::schema_changes::{SchemaChange, SchemaChanges};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use tokio::sync::watch;

/// For every origin, the commit LSN of a transaction at or after the last DDL that was published or applied here.
#[derive(Default)]
pub struct LastDdl {
    committed: watch::Sender<VersionVector>,
    /// The last DDL transactions that the apply workers have started.
    started: Mutex<VersionVector>,
    /// The changes of those transactions, and where they are reported after the commit.
    unreported: Mutex<BTreeMap<NodeId, (SchemaChange, SchemaChanges)>>,
}

impl LastDdl {
    pub fn watch(&self) -> watch::Receiver<VersionVector> {
        self.committed.subscribe()
    }

    /// The transaction of `origin` at `lsn` has committed, and may contain DDL.
    pub fn committed(&self, origin: NodeId, lsn: Lsn) {
        self.committed.send_if_modified(|positions| positions.advance(origin, lsn));
    }

    /// An apply worker runs DDL of the transaction at `lsn`.
    pub fn started(&self, origin: NodeId, lsn: Lsn, change: SchemaChange, to: &SchemaChanges) {
        self.started.lock().advance(origin, lsn);
        let mut unreported = self.unreported.lock();
        let (known, _) = unreported.entry(origin).or_insert_with(|| (change, to.clone()));
        *known = change.max(*known);
    }

    /// An apply worker has committed everything through `lsn`.
    pub(super) fn applied(&self, origin: NodeId, lsn: Lsn) {
        let started = self.started.lock().get(origin);
        if started > self.committed.borrow().get(origin) {
            self.committed(origin, started.min(lsn));
            let mut unreported = self.unreported.lock();
            if let Some((change, to)) = unreported.get(&origin) {
                to.report(*change);
            }
            if self.started.lock().get(origin) <= lsn {
                unreported.remove(&origin);
            }
        }
    }
}
