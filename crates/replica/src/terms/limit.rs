//! Stops the apply workers at exact positions, so that this node can be compared with a snapshot of the primary.

use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;

/// What the apply workers may start.
#[derive(Default)]
pub struct ApplyLimit(Mutex<Positions>);

#[derive(Default)]
struct Positions {
    /// What the workers have started or may start.
    allowed: VersionVector,
    is_paused: bool,
}

/// Keeps the workers paused until it is dropped. Only one exists at a time.
pub struct Pause<'a>(&'a ApplyLimit);

impl ApplyLimit {
    /// Whether the transaction may be started now.
    pub(super) fn try_start(&self, origin: NodeId, lsn: Lsn) -> bool {
        let mut positions = self.0.lock();
        if !positions.is_paused {
            positions.allowed.advance(origin, lsn);
        }
        lsn <= positions.allowed.get(origin)
    }

    /// Lets the workers finish what they have started, and start nothing else.
    pub fn pause(&self) -> Pause<'_> {
        self.0.lock().is_paused = true;
        Pause(self)
    }
}

impl Pause<'_> {
    /// Lets the workers continue through `positions`, and returns where they will stop.
    pub fn allow(&self, positions: &VersionVector) -> VersionVector {
        let mut limit = self.0.0.lock();
        limit.allowed.merge(positions);
        limit.allowed.clone()
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.0.lock().is_paused = false;
    }
}
