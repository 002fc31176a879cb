//! The applied position of every origin. Causal ordering waits for these positions, and peers prune up to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::prefetch::FramePosition;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use tokio::sync::watch;

use super::ThisNode;
use super::last_ddl::LastDdl;
use super::origin::parse_origin_in;
use crate::queries;

/// The applied version vectors, shared by the apply workers. Entries are commit LSNs of the origin.
#[derive(Clone, Default)]
pub struct AppliedPositions {
    visible: Arc<watch::Sender<VersionVector>>,
    awaited: Arc<watch::Sender<VersionVector>>,
    durable: Arc<watch::Sender<Option<VersionVector>>>,
    partial: Arc<Mutex<BTreeMap<NodeId, FramePosition>>>,
    /// The position of each origin's last DDL.
    pub last_ddl: Arc<LastDdl>,
}

impl AppliedPositions {
    /// The visible position of every origin. A server crash may lose the last transactions, which stops all apply
    /// workers and resets these positions.
    pub fn visible(&self) -> VersionVector {
        self.visible.borrow().clone()
    }

    /// Reads [`AppliedPositions::visible`] without copying it.
    pub fn with_visible<T>(&self, look: impl FnOnce(&VersionVector) -> T) -> T {
        look(&self.visible.borrow())
    }

    /// Whether all remote transactions in `awaits` are visible on the node `here`.
    pub fn shows(&self, here: NodeId, awaits: &VersionVector) -> bool {
        self.with_visible(|visible| lacking(here, awaits, visible).is_none())
    }

    /// Notified at every change of [`AppliedPositions::visible`].
    pub fn watch_visible(&self) -> watch::Receiver<VersionVector> {
        self.visible.subscribe()
    }

    /// Reports that a task waits for these positions, so that the apply workers do not let transactions gather.
    /// This node's own position has the same effect on the streams to its peers.
    pub fn expedite(&self, target: impl IntoIterator<Item = (NodeId, Lsn)>) {
        self.awaited.send_if_modified(|awaited| {
            target.into_iter().filter(|(origin, lsn)| awaited.advance(*origin, *lsn)).count() > 0
        });
    }

    /// The highest position of `origin` that a task has waited for.
    pub fn awaited(&self, origin: NodeId) -> Lsn {
        self.awaited.borrow().get(origin)
    }

    /// Returns when a task waits for a transaction of `origin` after `lsn`.
    pub async fn awaited_after(&self, origin: NodeId, lsn: Lsn) {
        drop(self.awaited.subscribe().wait_for(|awaited| awaited.get(origin) > lsn).await);
    }

    /// The durable position of every origin. Peers need not retain earlier transactions for this node.
    pub fn durable(&self) -> VersionVector {
        self.durable.borrow().clone().unwrap_or_default()
    }

    /// Notified at every change of [`AppliedPositions::durable`]; `None` until the server has been queried.
    pub fn watch_durable(&self) -> watch::Receiver<Option<VersionVector>> {
        self.durable.subscribe()
    }

    /// Records that an apply worker has committed all transactions of `origin` through `lsn`.
    pub fn advance(&self, origin: NodeId, lsn: Lsn) {
        self.visible.send_if_modified(|vector| vector.advance(origin, lsn));
        self.last_ddl.applied(origin, lsn);
    }

    /// The furthest position within a large transaction that the apply worker of `origin` has read. Repeated attempts
    /// at a transaction that fails do not advance it.
    pub fn partial(&self, origin: NodeId) -> Option<FramePosition> {
        self.partial.lock().get(&origin).copied()
    }

    /// Advances [`AppliedPositions::partial`].
    pub fn advance_partial(&self, origin: NodeId, position: FramePosition) {
        let mut partial = self.partial.lock();
        let furthest = partial.entry(origin).or_insert(position);
        *furthest = position.max(*furthest);
    }

    /// Resets the positions to those of the server, when a new generation of apply workers starts.
    pub fn reset(&self, vector: VersionVector) {
        for (origin, lsn) in vector.iter() {
            self.last_ddl.committed(origin, lsn);
        }
        self.visible.send_replace(vector);
    }

    /// Records the durable positions that the server reports.
    pub fn set_durable(&self, vector: VersionVector) {
        self.durable.send_replace(Some(vector));
    }
}

/// The visible and the durable position of every origin, and the end of the local WAL.
///
/// # Errors
/// The server cannot be queried.
pub async fn progress_of(
    node: &ThisNode,
    client: &Client,
) -> Result<(VersionVector, VersionVector, Lsn)> {
    let (mut visible, mut durable, mut wal) =
        (VersionVector::new(), node.applied.durable(), Lsn::ZERO);
    for row in client.query_again(queries::DURABLE_PROGRESS, &[]).await? {
        wal = row.get::<_, String>(3).parse()?;
        let name: Option<String> = row.get(0);
        // Each incarnation's WAL starts after that of all earlier ones, so the highest position applies to the node.
        let Some((origin, _)) =
            name.as_deref().and_then(|name| parse_origin_in(node.database(), name))
        else {
            continue;
        };
        let lsn: Lsn = row.get::<_, Option<String>>(1).unwrap_or_default().parse()?;
        visible.advance(origin, lsn);
        if row.get(2) {
            durable.advance(origin, lsn);
        }
    }
    Ok((visible, durable, wal))
}

/// The first origin for which `visible` has not reached the target, with the required and the actual position.
pub fn lacking(
    here: NodeId,
    target: &VersionVector,
    visible: &VersionVector,
) -> Option<(NodeId, Lsn, Lsn)> {
    let mut all = target.iter().map(|(origin, lsn)| (origin, lsn, visible.get(origin)));
    all.find(|(origin, lsn, applied)| *origin != here && applied < lsn)
}
