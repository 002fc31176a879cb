//! Releases a server connection after a transaction, once the session state that the transaction has left is saved.

use std::rc::Rc;

use synapsedb_pg::sql::effects::Effects;
use synapsedb_pg::sql::traits::Flags;

use super::{Checkout, Session};
use crate::servers::connection::{Connection, QueryError};
use crate::servers::isolation::Leftover;
use crate::servers::session_state;
use crate::session::client::pacing::Pacing;
use crate::session::commit::endpoint_marker;
use crate::session::commit::scope::ScopeState;
use crate::session::completion::ready::Hold;
use crate::session::context::SessionContext;
use crate::session::pooling::leftover;
use crate::session::{effects, listen};

const UNKNOWN_STATE: &str = "unknown session state on the server";

impl Session {
    /// Whether the connection can be released without any query of the router.
    pub(super) fn needs_no_inspection(&self) -> bool {
        self.leaves_nothing() && !self.needs_position()
    }

    /// Releases a connection on which the session has left no state.
    pub(super) fn release(&mut self, checkout: Checkout) {
        self.statements.named.forget_gone();
        self.client.retry.done();
        self.commit.connection_released();
        let now = self.record_checkout(checkout.pool.as_ref(), &checkout.flow, checkout.since);
        self.routing.forget_write();
        self.settings.clear_use();
        self.settings.parse_state.end_transaction();
        if self.context.has_own_backend() {
            return self.keep_backend(checkout.server);
        }
        self.context.entry.settled();
        self.context.entry.current.borrow_mut().take();
        match checkout.pool {
            Some(pool) => pool.give_back_at(checkout.server, now),
            None => drop(checkout.server),
        }
    }

    /// Saves the settings and sequence values that the transaction has left. Other session state pins the connection.
    pub(super) async fn save_and_release(&mut self, checkout: Checkout) -> Option<Checkout> {
        self.save_and_release_unless(checkout, |context| context.entry.keeps_checkout()).await
    }

    /// Like [`Self::save_and_release`], but returns the connection if the session `must_keep` it afterward.
    pub(super) async fn save_and_release_unless(
        &mut self,
        mut checkout: Checkout,
        must_keep: fn(&SessionContext) -> bool,
    ) -> Option<Checkout> {
        let server = &mut *checkout.server;
        if self.needs_position() {
            Box::pin(self.complete_write(server)).await;
        }
        checkout = self.save_state(checkout).await?;
        if must_keep(&self.context) {
            return Some(checkout);
        }
        self.sequences.read_values(&self.context, &self.settings, &mut checkout.server).await;
        self.settings.save_placeholders(&self.context, &mut checkout.server).await;
        // If the connection was lost meanwhile, the pool discards it, and the session continues.
        self.release(checkout);
        None
    }

    /// Saves the settings, and pins the session if it has other state. Returns `None` if the connection is closed.
    pub(super) async fn save_state(&mut self, mut checkout: Checkout) -> Option<Checkout> {
        let server = &mut *checkout.server;
        if self.settings.effects.is_pending() {
            Box::pin(self.verify_effects(server)).await;
        }
        if self.settings.custom.has_computed() {
            // A reset would not remove the parameter, and no list has its name.
            server.usage.note(Leftover::Permanent);
        }
        // EXECUTE does not show the names that a prepared statement computes.
        if self.context.entry.pin.get() != Some(session_state::PREPARED)
            || self.settings.traits().has(Flags::MAY_RELEASE)
        {
            self.settings.custom.confirm_reset();
        }
        if self.settings.saves_custom_settings(&self.context, server).await {
            return Some(checkout);
        }
        Box::pin(self.inspect_session(checkout)).await
    }

    /// Records the effects of the statements for which the catalog may have been outdated.
    async fn verify_effects(&mut self, server: &mut Connection) {
        let Ok((mut found, is_complete)) =
            self.settings.effects.verify(&self.context.worker, server).await
        else {
            // The inspection handles the lost connection.
            self.sequences.note_effects(&Effects::unknown());
            return self.settings.add_traits(Flags::MAY_SET.with(Flags::SETS_UNNAMED));
        };
        self.settings.custom.note_code(&self.context, &found);
        leftover::note_effects(server, &found);
        if !is_complete {
            // After DDL, this applies to all concurrent writers, so it must not pin them.
            found.add(&Effects::unknown());
            leftover::note_unverified(server, &self.settings.effects);
        }
        self.settings.add_traits(effects::traits_of(&found));
        self.settings.custom.note_effects(&found);
        self.settings.placeholders.note_effects(&self.context, server, &found);
        self.sequences.note_effects(&found);
    }

    /// Queries the entire session state, and pins the session if necessary. Returns `None` if the connection is closed.
    async fn inspect_session(&mut self, mut checkout: Checkout) -> Option<Checkout> {
        let found = self.settings.read_state(&self.context, &mut checkout.server).await;
        let may_have_state = self.context.is_pinned()
            || self.settings.custom.has_setter()
            || self.settings.may_have_objects();
        self.settings.clear_use();
        self.settings.parse_state.end_transaction();
        let scope_of = if found.is_ok() { ScopeState::of } else { ScopeState::unknown };
        match found {
            Ok(found) => {
                self.commit.settings_inspected();
                self.settings.reported.report_set(
                    &self.context.worker,
                    &checkout.server,
                    &found.session,
                    &mut self.client.unsent,
                );
                if found.pin.is_none()
                    && checkout.pool.is_some()
                    && self.settings.custom.take_has_unknown()
                {
                    // Settings with unknown names cannot be saved, and would be outdated when the client returns.
                    let interner = &self.context.worker.servers.settings;
                    let _ = session_state::reset_settings(&mut checkout.server, interner).await;
                }
                let wanted = found.wanted(&self.context.baseline.settings);
                self.settings.set_wanted(&self.context.worker, wanted);
                if self.context.has_own_backend() {
                    checkout.server.applied = Rc::clone(self.settings.wanted());
                    let listens = (!found.channels.is_empty()).then_some("LISTEN");
                    self.context.entry.pin.set(found.pin.or(listens));
                    if found.prepared < self.statements.named.len() {
                        self.settings.proof.refute(&self.context, "DEALLOCATE in stored code");
                    }
                    return Some(checkout);
                }
                let pin = self.context.baseline.dedicated.or(found.pin);
                let (mut channels, is_pooled) = (self.channels(), checkout.pool.is_some());
                let placed =
                    channels.place_channels(&mut checkout.server, is_pooled, found.channels, pin);
                match Box::pin(placed).await {
                    Ok(pin) => self.context.entry.pin.set(pin),
                    Err(_) => {
                        // The session has been notified, and terminates next.
                        self.close_checkout(checkout);
                        return None;
                    }
                }
            }
            Err(QueryError::Broken(_)) if !may_have_state => {
                self.settings.effects.defer();
                self.close_checkout(checkout);
                return None;
            }
            Err(error) => self.pin_for_unknown_state(&checkout.server, &error),
        }
        if self.context.entry.keeps_checkout() {
            self.resume_pinned(&mut checkout.server).await;
            self.commit.scope = scope_of(&checkout.server);
            if let Some(pool) = &checkout.pool {
                pool.exempt(&checkout.server);
            }
        }
        Some(checkout)
    }

    /// Keeps the connection with this client, because the server has not reported its state.
    fn pin_for_unknown_state(&mut self, server: &Connection, error: &QueryError) {
        tracing::debug!(
            pid = self.context.entry.client.pid,
            "could not determine the session state: {error}"
        );
        self.context.entry.pin.set(Some(UNKNOWN_STATE));
        if self.context.has_own_backend() {
            // The next checkout would take the commit scope from the outdated settings.
            self.commit.suspect_scope();
            self.settings.proof.refute(&self.context, UNKNOWN_STATE);
        }
        listen::note_unknown_channels(&self.context, server.node(), &error.to_string());
    }

    /// Prepares a connection that stays with the client for its next transaction.
    async fn resume_pinned(&mut self, server: &mut Connection) {
        if !Rc::ptr_eq(&server.applied, self.settings.wanted()) {
            // RESET must restore this client's initial values, not those of the connection's first client.
            let (guarded, interner) = (server.guarded, &self.context.worker.servers.settings);
            let _ = session_state::restore(server, self.settings.wanted(), guarded, interner).await;
        }
        self.settings.reported.synchronize(server, &mut self.client.unsent);
        listen::forward_notifications(&self.context, &mut self.client.unsent, server);
        // The waiting requests continue on the same connection.
        self.client.pacing.reset_keeping_backlog();
    }

    /// Completes what the router has added to the client's requests, all of which have their responses.
    pub(super) async fn finish_own_requests(&mut self, server: &mut Connection) {
        let Self { context, client, .. } = self;
        if server.trailing_call.is_some() {
            let result = server.finish_trailing_call().await;
            self.sequences.trailing_call_ended(context, client, server, result.as_deref());
        }
        if server.is_bracketed {
            endpoint_marker::close_bracket(server).await;
        }
    }

    /// Whether the LSN of the session's write is needed, for its token or for a read on another node.
    pub(super) fn needs_position(&self) -> bool {
        self.completion.ready.waits_for(Hold::Token)
            || self.split.may_have_written(&self.context, self.settings.traits())
                && self.context.may_read_elsewhere()
                && self.routing.reading.consistency.keeps_home()
    }

    /// Does the work for which [`Hold::Token`] withholds the ReadyForQuery.
    async fn complete_write(&mut self, server: &mut Connection) {
        self.routing.read_position(server).await;
        self.settings.remove_traits(Flags::WRITES);
        let (context, out, node) = (&self.context, &mut self.client.unsent, server.node());
        Box::pin(self.commit.await_default_scope(context, out, node)).await;
        Box::pin(self.completion.databases.complete(context, out, node)).await;
        self.shards.primary_locks.await_release().await;
        self.shards.row_locks.await_release().await;
        self.routing.send_token(&mut self.completion.ready, &mut self.client.unsent);
    }

    /// Requeues a request that has turned out to write, to run on the primary.
    pub(super) fn run_again(&mut self, checkout: Checkout) {
        let mut inbox = self.client.retry.take();
        inbox.append(&mut self.client.inbox.take());
        self.sequences.cancel();
        match self.context.has_own_backend() {
            // The backend has the statements and the settings that the request has created.
            true => self.close_checkout(checkout),
            false => self.release(checkout),
        }
        self.client.inbox.put_back(inbox);
        self.client.pacing = Pacing::default();
        self.split.note_rerun();
    }

    /// Whether the connection is not pinned, or must be inspected to decide whether it stays pinned.
    pub(super) fn may_release(&self) -> bool {
        !self.context.entry.keeps_checkout()
            || self.completion.ready.waits_for(Hold::Token)
            || self.context.entry.pin.get() == Some(listen::BORROWED)
            || (self.context.baseline.dedicated.is_none() && self.settings.may_have_changed())
    }

    /// Whether the transaction that ended can have left nothing on the connection.
    pub(super) fn leaves_nothing(&self) -> bool {
        let may_unpin = self.context.is_pinned() && self.settings.traits().has(Flags::MAY_RELEASE);
        !self.context.entry.keeps_checkout()
            && !may_unpin
            && !self.settings.traits().has(Flags::MAY_SET.with(Flags::MAY_HOLD))
            && self.settings.custom.pin(false).is_none()
            && !self.settings.placeholders.is_pending()
            && !self.sequences.is_pending()
            && !self.settings.effects.is_pending()
            && !self.is_ending()
    }
}
