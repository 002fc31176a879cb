//! Ends the transaction of a pooled session: returns its connection to the pool, unless the session is pinned.

use std::rc::Rc;
use std::time::Instant;

use super::{Checkout, Continuation, Session};
use crate::metrics::EndedBy;
use crate::servers::session_entry::Termination;
use crate::servers::session_state::{self, SessionState};
use crate::session::listen;
use crate::wire::messages::Failure;

impl Session {
    /// Returns a connection to its pool.
    pub(super) fn give_back(&mut self, checkout: Checkout, now: Instant) {
        self.context.entry.settled();
        self.context.entry.current.borrow_mut().take();
        match checkout.pool {
            Some(pool) => pool.give_back_at(checkout.server, now),
            None => drop(checkout.server),
        }
    }

    /// Takes the state that the server has reported. Returns `None` if the connection is closed.
    pub(super) async fn note_pooled_state(
        &mut self,
        mut checkout: Checkout,
        found: SessionState,
    ) -> Option<Checkout> {
        let is_pooled = checkout.pool.is_some();
        if found.pin.is_none() && is_pooled && self.settings.custom.take_has_unknown() {
            // Settings with unknown names cannot be saved, and would be outdated when the client returns.
            let interner = &self.context.worker.servers.settings;
            let _ = session_state::reset_settings(&mut checkout.server, interner).await;
        }
        let pin = self.context.baseline.dedicated.or(found.pin);
        let mut channels = self.channels();
        let placed = channels.place_channels(&mut checkout.server, is_pooled, found.channels, pin);
        let Ok(pin) = Box::pin(placed).await else {
            // The session has been notified, and terminates next.
            self.close_checkout(checkout);
            return None;
        };
        self.context.entry.pin.set(pin);
        Some(checkout)
    }

    /// Prepares a connection that stays with the client for its next transaction.
    pub(super) async fn resume_pinned(&mut self, checkout: &mut Checkout) {
        let server = &mut *checkout.server;
        if !Rc::ptr_eq(&server.applied, self.settings.wanted()) {
            // RESET must restore this client's initial values, not those of the connection's first client.
            let (guarded, interner) = (server.guarded, &self.context.worker.servers.settings);
            let _ = session_state::restore(server, self.settings.wanted(), guarded, interner).await;
        }
        self.settings.reported.synchronize(server, &mut self.client.unsent);
        listen::forward_notifications(&self.context, &mut self.client.unsent, server);
        // The waiting requests continue on the same connection.
        self.client.pacing.reset_keeping_backlog();
        if let Some(pool) = &checkout.pool {
            pool.exempt(server);
        }
    }

    /// Rolls back a transaction that statement pooling forbids, and sends an error and the withheld ReadyForQuery.
    ///
    /// # Errors
    /// The rollback failed, which ends the session.
    pub(super) async fn refuse_transaction(&mut self, mut checkout: Checkout) -> Continuation {
        let failure = transaction_not_allowed();
        if checkout.server.ask("rollback").await.is_err() {
            self.cancel_if_busy(&checkout.server).await;
            let cut = checkout.server.passing > 0;
            self.close_checkout(checkout);
            let by = EndedBy::Client;
            return Err(if cut {
                Termination::quietly(by)
            } else {
                Termination::telling(by, &failure)
            });
        }
        self.client.unsent.extend_from_slice(&failure.error());
        self.client.unsent.extend_from_slice(b"Z\0\0\0\x05I");
        Ok(Some(checkout))
    }
}

fn transaction_not_allowed() -> Failure {
    Failure {
        sqlstate: "0A000",
        message: "transaction blocks are not allowed in statement pooling mode".to_owned(),
        hint: "The transaction was rolled back. Send the whole transaction in one request, from BEGIN to COMMIT, or \
               set router.pool_mode, or the mode of this client's [[router.pools]] entry, to \"transaction\"."
            .to_owned(),
    }
}
