//! Detects the requests that must run on a particular node: advisory locks on the primary, so that they exclude each
//! other, replication slots on the slot node, and snapshot imports on the exporting node.

pub(super) mod history;
mod lock_requests;
mod slot_requests;
mod snapshot_imports;

use history::{History, Obstacle};

/// Whether a session can move to another node, and what has been tried for the current request.
#[derive(Default)]
pub(crate) struct MoveState {
    pub(super) history: History,
    /// Why the current request could not be moved.
    obstacle: Option<Obstacle>,
    /// A lock was refused, so the next transaction starts on the primary.
    retries_on_primary: bool,
    /// The session has tried to move to the slot node for the current request.
    has_sought_slots: bool,
    snapshot: Option<Box<SnapshotImport>>,
}

/// The snapshot that the current request imports.
struct SnapshotImport {
    id: String,
    /// Several nodes have a snapshot with this identifier.
    is_ambiguous: bool,
}

/// Work that needs a server connection without a request in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MoveAction {
    ValidateCatalog,
    ChangeConnection,
    MoveToPrimary,
    MoveToSlots,
    MoveToSnapshot,
}

impl MoveState {
    /// A request has ended. If the session `is_idle`, no transaction is open and no other request is in progress.
    pub(super) fn responded(&mut self, is_idle: bool) {
        (self.obstacle, self.snapshot) = (None, None);
        self.has_sought_slots = false;
        if is_idle {
            self.history = History::default();
        }
    }

    pub(super) fn set_obstacle(&mut self, obstacle: Option<Obstacle>) {
        self.obstacle = obstacle;
    }
}
