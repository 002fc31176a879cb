//! Connects the life cycle of a session with pooling and sharding, which do nothing in a default session.

use std::task::Context;

use synapsedb_pg::sql::effects::Effects;

use super::Session;
use crate::servers::connection::Connection;
use crate::session::downstream::ResponseForwarder;
use crate::session::modules::{mode_of, modules_of};
use crate::session::pooling::leftover;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Message, Planner};

impl Session {
    /// Why the transaction cannot continue.
    pub(super) fn module_interrupts(&mut self, cx: &mut Context<'_>) -> Option<StopReason> {
        let why = "the primary has released the advisory locks of the transaction";
        let are_lost = self.shards.primary_locks.are_lost(cx, &self.context);
        are_lost.then(|| StopReason::ServerLost(why.to_owned()))
    }

    /// The work for which a ReadyForQuery inside a transaction block is withheld.
    pub(super) fn module_continues_request(&self) -> Option<StopReason> {
        self.shards.row_locks.withholds_ready().then_some(StopReason::RowLocks)
    }

    /// Whether that work has ended, so that the server's input must be processed again.
    pub(super) fn module_resumes_input(&mut self) -> bool {
        self.shards.row_locks.resumes_input()
    }

    /// Completes the requests that have been appended to the client's.
    pub(super) async fn finish_module_requests(&mut self, server: &mut Connection) {
        if server.trailing_call.is_some() {
            let result = server.finish_trailing_call().await;
            let Self { context, client, sequences, .. } = self;
            sequences.trailing_call_ended(context, client, server, result.as_deref());
        }
    }

    /// Waits for the work for which the last ReadyForQuery of a transaction is withheld.
    pub(super) async fn await_modules(&mut self) {
        self.shards.primary_locks.await_release().await;
        self.shards.row_locks.await_release().await;
    }

    /// Whether state must be read from the connection before it is released.
    pub(super) fn has_module_state(&self) -> bool {
        self.sequences.is_pending()
    }

    /// Reads that state.
    pub(super) async fn save_module_state(&mut self, server: &mut Connection) {
        self.sequences.read_values(&self.context, &self.settings, server).await;
    }

    /// Records the effects of statements that were examined again. They may be incomplete unless `is_complete`.
    pub(super) fn note_verified_in_modules(
        &mut self,
        server: &mut Connection,
        found: &Effects,
        is_complete: bool,
    ) {
        if self.context.has_own_backend() {
            return;
        }
        leftover::note_effects(server, found);
        self.sequences.note_effects(found);
        if !is_complete {
            leftover::note_unverified(server, &self.settings.effects);
            self.sequences.note_effects(&Effects::unknown());
        }
    }

    /// The request has had no effect, and will run again.
    pub(super) fn note_rerun_in_modules(&mut self) {
        self.sequences.cancel();
    }

    /// The server connection was lost. It is closed next.
    pub(super) fn note_loss_in_modules(&mut self) {
        self.shards.row_locks.note_interruption();
    }

    /// The server connection was closed.
    pub(super) fn reset_modules(&mut self) {
        self.sequences.lose();
        self.shards.end_transaction(&self.context);
    }

    pub(super) fn planner<'a, 'b>(&'b mut self, server: &'b mut Connection) -> Planner<'a, 'b> {
        Planner {
            context: &self.context,
            client: &mut self.client,
            settings: &mut self.settings,
            statements: &mut self.statements,
            sequences: &mut self.sequences,
            routing: &mut self.routing,
            split: &mut self.split,
            moves: &mut self.moves,
            shards: &mut self.shards,
            commit: &mut self.commit,
            completion: &mut self.completion,
            server,
            mode: mode_of(&self.context),
            message: Message::default(),
            inserted: Vec::new(),
            stop: None,
        }
    }

    pub(super) fn downstream(&mut self) -> ResponseForwarder<'_> {
        ResponseForwarder {
            is_ending: self.is_ending(),
            modules: modules_of(mode_of(&self.context)),
            context: &self.context,
            client: &mut self.client,
            settings: &mut self.settings,
            statements: &mut self.statements,
            sequences: &mut self.sequences,
            routing: &mut self.routing,
            split: &mut self.split,
            moves: &mut self.moves,
            shards: &mut self.shards,
            commit: &mut self.commit,
            completion: &mut self.completion,
        }
    }
}
