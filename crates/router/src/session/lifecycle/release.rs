//! Releases a server connection after a transaction, once the session state that the transaction has left is saved.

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
        match self.context.has_own_backend() {
            true => self.keep_backend(checkout.server),
            false => self.give_back(checkout, now),
        }
    }

    /// Saves the settings that the transaction has left. Other session state pins the session.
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
        self.save_module_state(&mut checkout.server).await;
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
            self.note_verified_in_modules(server, &Effects::default(), false);
            return self.settings.add_traits(Flags::MAY_SET.with(Flags::SETS_UNNAMED));
        };
        self.settings.custom.note_code(&self.context, &found);
        self.note_verified_in_modules(server, &found, is_complete);
        if !is_complete {
            // After DDL, this applies to all concurrent writers, so it must not pin them.
            found.add(&Effects::unknown());
        }
        self.settings.add_traits(effects::traits_of(&found));
        self.settings.custom.note_effects(&found);
        self.settings.placeholders.note_effects(&self.context, server, &found);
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
                let wanted = found.wanted(&self.context.baseline.settings);
                self.settings.set_wanted(&self.context.worker, wanted);
                if self.context.has_own_backend() {
                    self.note_own_state(&mut checkout.server, &found);
                    return Some(checkout);
                }
                checkout = self.note_pooled_state(checkout, found).await?;
            }
            Err(QueryError::Broken(_)) if !may_have_state => {
                self.settings.effects.defer();
                self.close_checkout(checkout);
                return None;
            }
            Err(error) => self.pin_for_unknown_state(&checkout.server, &error),
        }
        if self.context.entry.keeps_checkout() {
            self.resume_pinned(&mut checkout).await;
            self.commit.scope = scope_of(&checkout.server);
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

    /// Completes what the router has added to the client's requests, all of which have their responses.
    pub(super) async fn finish_own_requests(&mut self, server: &mut Connection) {
        self.finish_module_requests(server).await;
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
        self.await_modules().await;
        self.routing.send_token(&mut self.completion.ready, &mut self.client.unsent);
    }

    /// Requeues a request that has turned out to write, to run on the primary.
    pub(super) fn run_again(&mut self, checkout: Checkout) {
        let mut inbox = self.client.retry.take();
        inbox.append(&mut self.client.inbox.take());
        self.note_rerun_in_modules();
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
            && !self.has_module_state()
            && !self.settings.effects.is_pending()
            && !self.is_ending()
    }
}
