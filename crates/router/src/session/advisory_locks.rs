//! Moves a session that requests an advisory lock to the primary, so that all such locks exclude each other.
//! The request is refused if the open transaction cannot move.

use std::rc::Rc;

use synapsedb_pg::sql::traits::Flags;

use super::lock_functions::LockFunctions;
use super::transaction_move::{History, Obstacle};
use super::{Checkout, Session};
use crate::config::Endpoint;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::session_entry::{Route, Termination};

/// The state of a session whose requests are not routed to the primary.
pub(super) struct LockRouting {
    pub(super) functions: Rc<LockFunctions>,
    pub(super) history: History,
    /// What must be done before the client's next request.
    pub(super) due: Option<LockAction>,
    /// Why the current request could not be moved.
    pub(super) obstacle: Option<Obstacle>,
    /// The functions were loaded for the current request.
    pub(super) has_loaded: bool,
    /// A lock was refused, so the next transaction starts on the primary.
    pub(super) retries_on_primary: bool,
    /// The session has tried to move to the slot node for the current request.
    pub(super) has_sought_slots: bool,
    pub(super) snapshot: Option<Box<SnapshotImport>>,
}

/// The snapshot that the current request imports.
pub(super) struct SnapshotImport {
    pub(super) id: String,
    /// Several nodes have a snapshot with this identifier.
    pub(super) is_ambiguous: bool,
}

/// Work that needs a server connection without a request in progress.
#[derive(Clone, Copy, Debug)]
pub(super) enum LockAction {
    LoadFunctions,
    MoveToPrimary,
    MoveToSlots,
    MoveToSnapshot,
}

impl LockRouting {
    pub(super) fn new(functions: Rc<LockFunctions>) -> Self {
        Self {
            functions,
            history: History::default(),
            due: None,
            obstacle: None,
            has_loaded: false,
            retries_on_primary: false,
            has_sought_slots: false,
            snapshot: None,
        }
    }

    /// A request has ended. If the session `is_idle`, no transaction is open and no other request is in progress.
    pub(super) fn responded(&mut self, is_idle: bool) {
        (self.obstacle, self.has_loaded, self.snapshot) = (None, false, None);
        self.has_sought_slots = false;
        if is_idle {
            self.history = History::default();
        }
    }
}

impl Session {
    /// Routes the next transaction as the endpoint does, although an advisory lock has moved the previous one.
    pub(super) fn reset_route(&self) {
        if self.split.is_none() {
            self.entry.route.set(Route::at(self.entry.client.endpoint));
        }
    }

    /// If the connection is a writable one to the primary, makes the session one that the primary's lease protects and
    /// that a change of the primary ends. Returns whether it did.
    pub(super) fn stays_on_primary(&mut self, server: &Connection) -> bool {
        let primary = self.worker.routes.cluster.state.borrow().primary;
        let stays = primary == Some(server.node()) && !self.entry.route.get().guarded;
        if stays {
            self.entry.route.set(Route::at(Endpoint::Write));
            // A function may take a session-level lock.
            self.traits = self.traits.with(Flags::MAY_HOLD);
        }
        stays
    }

    /// Does what the client's next request waits for.
    ///
    /// # Errors
    /// The server connection of a pinned session was lost.
    pub(super) async fn prepare_for_lock(
        &mut self,
        action: LockAction,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        // The request has not been sent.
        self.retry.forbid();
        match action {
            LockAction::MoveToSnapshot => return self.move_to_snapshot(checkout).await,
            LockAction::MoveToSlots => return Box::pin(self.move_to_slots(checkout)).await,
            LockAction::LoadFunctions | LockAction::MoveToPrimary => {}
        }
        let (moves, server) = (matches!(action, LockAction::MoveToPrimary), &mut checkout.server);
        let found = if moves {
            self.find_obstacle(server).await
        } else {
            self.locks.has_loaded = true;
            let loaded = self.locks.functions.load(&self.worker, server).await;
            loaded.map(|()| None).map_err(QueryError::Broken)
        };
        match found {
            Ok(None) if moves && checkout.pool.is_some() => self.move_pooled(checkout, None).await,
            Ok(None) if moves => self.move_dedicated(checkout, None).await,
            Ok(obstacle) => {
                self.locks.obstacle = obstacle;
                self.resume_on(checkout, None).await
            }
            Err(error) => self.lose(checkout, &error).await,
        }
    }
}
