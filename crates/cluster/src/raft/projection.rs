//! The cluster state as the components of an additional database see it.

use std::sync::Arc;

use parking_lot::Mutex;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::state::ClusterState;
use tokio::sync::watch;

pub(super) struct Projection {
    pub(super) id: DatabaseId,
    source: Mutex<watch::Receiver<Arc<ClusterState>>>,
    projected: watch::Sender<Arc<ClusterState>>,
}

impl Projection {
    /// Follows `source` until the projection is dropped.
    pub(super) fn follow(
        id: DatabaseId,
        mut source: watch::Receiver<Arc<ClusterState>>,
    ) -> Arc<Self> {
        let projected = watch::Sender::new(Arc::new(source.borrow_and_update().of_database(id)));
        let projection = Arc::new(Self { id, source: Mutex::new(source.clone()), projected });
        let weak = Arc::downgrade(&projection);
        tokio::spawn(async move {
            while source.changed().await.is_ok()
                && let Some(projection) = weak.upgrade()
            {
                projection.current();
            }
        });
        projection
    }

    /// The projection, which is never older than the state that Raft has applied.
    pub(super) fn current(&self) -> &watch::Sender<Arc<ClusterState>> {
        let mut source = self.source.lock();
        if source.has_changed().unwrap_or(false) {
            let state = source.borrow_and_update().of_database(self.id);
            if **self.projected.borrow() != state {
                self.projected.send_replace(Arc::new(state));
            }
        }
        &self.projected
    }
}
