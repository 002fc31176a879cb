//! Stops the apply workers at exact positions, so that this node's data matches a snapshot of another node.

use std::sync::Arc;

use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use tokio::sync::watch;

/// The limit on the transactions that the apply workers may start.
#[derive(Default)]
pub struct ApplyLimit(Arc<watch::Sender<Positions>>);

#[derive(Default)]
struct Positions {
    /// The positions up to which the workers have started or may start transactions.
    allowed: VersionVector,
    is_paused: bool,
}

/// Keeps the workers paused until it is dropped.
pub struct Pause(Arc<watch::Sender<Positions>>);

impl ApplyLimit {
    /// Whether the transaction may be started now.
    pub fn try_start(&self, origin: NodeId, lsn: Lsn) -> bool {
        let mut is_allowed = false;
        self.0.send_if_modified(|positions| {
            if !positions.is_paused {
                positions.allowed.advance(origin, lsn);
            }
            is_allowed = lsn <= positions.allowed.get(origin);
            false
        });
        is_allowed
    }

    /// Waits until [`Self::try_start`] can succeed.
    pub async fn allowed(&self, origin: NodeId, lsn: Lsn) {
        drop(
            self.0.subscribe().wait_for(|it| !it.is_paused || lsn <= it.allowed.get(origin)).await,
        );
    }

    /// Lets the workers finish what they have started, and start nothing else. `None` if they are already paused.
    pub fn pause(&self) -> Option<Pause> {
        let is_first = self.0.send_if_modified(|it| !std::mem::replace(&mut it.is_paused, true));
        is_first.then(|| Pause(self.0.clone()))
    }
}

impl Pause {
    /// Lets the workers continue through `positions`, and returns where they will stop.
    pub fn allow(&self, positions: &VersionVector) -> VersionVector {
        self.0.send_modify(|limit| limit.allowed.merge(positions));
        self.0.borrow().allowed.clone()
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.send_modify(|limit| limit.is_paused = false);
    }
}
