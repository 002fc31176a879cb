//! The work that follows a transaction, most of which must be done before the client receives ReadyForQuery.

pub(super) mod databases;
mod ddl_announcement;
pub(crate) mod drop_database;
mod flow_control;
mod local_effects;
mod maintenance;
pub(super) mod publication;
pub(super) mod ready;

use synapsedb_pg::sql::traits::Flags;

use super::client::input_buffer::InputBuffer;
use super::client::pacing::Pacing;
use super::context::SessionContext;
use super::settings::ClientSettings;
use crate::servers::connection::Connection;
use databases::DatabaseState;
use ddl_announcement::DdlAnnouncement;
use flow_control::FlowState;
use local_effects::LocalEffects;
use maintenance::MaintenanceTracker;
use publication::Publication;
use ready::{Hold, ReadyGate};

/// A session's outstanding work after its current transaction.
#[derive(Default)]
pub(crate) struct Completion {
    pub(super) ready: ReadyGate,
    ddl: DdlAnnouncement,
    pub(super) flow: FlowState,
    pub(super) maintenance: MaintenanceTracker,
    pub(super) databases: DatabaseState,
    pub(super) publication: Publication,
    pub(super) local: LocalEffects,
}

/// The circumstances of a ReadyForQuery.
pub(crate) struct CycleEnd<'a> {
    pub(super) server: &'a Connection,
    pub(super) inbox: &'a InputBuffer,
    /// The session is about to end or to lose its connection, so nothing is withheld.
    pub(super) is_ending: bool,
    pub(super) needs_token: bool,
    pub(super) is_global_commit: bool,
}

impl Completion {
    /// Records the current statement, which is about to run.
    pub(super) fn note_statement(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
        pacing: &mut Pacing,
        text: &[u8],
    ) {
        let traits = settings.effects.current().traits;
        if traits.has(Flags::UTILITY) && traits.has(Flags::WRITES) {
            self.publication.note_objects(context, text);
        }
        if self.publication.note_statement(settings) {
            // The changes are cleared only when no request is in progress.
            pacing.pause_after_request();
        }
        if traits.has(Flags::CREATES) && self.databases.is_local(context) {
            self.local.note_creation(text);
        }
        self.local.note_code(context, &self.databases, settings.effects.current());
    }

    /// Records a FunctionCall.
    pub(super) fn note_function_call(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
        pacing: &mut Pacing,
    ) {
        self.note_statement(context, settings, pacing, b"");
        self.publication.note_completion(b"");
    }

    /// Records a statement that is too long to be examined.
    pub(super) fn note_unexamined(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
        pacing: &mut Pacing,
    ) {
        self.publication.note_unexamined();
        self.note_statement(context, settings, pacing, b"");
    }

    /// Records that no request is in progress and no transaction is open.
    pub(super) fn note_idle(&mut self) {
        self.publication.clear();
        self.local.clear();
    }

    /// Takes the body of a CommandComplete.
    pub(super) fn note_tag(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
        body: &[u8],
    ) {
        self.maintenance.note_completion(context, settings, body);
        self.ddl.note_completion(body, settings.traits());
        self.flow.note_completion(body);
        self.publication.note_completion(body);
    }

    /// Takes a ReadyForQuery for the client. Returns whether it is withheld.
    pub(super) fn withholds_ready(
        &mut self,
        context: &SessionContext,
        settings: &mut ClientSettings,
        end: &CycleEnd<'_>,
    ) -> bool {
        let CycleEnd { server, inbox, .. } = end;
        let is_idle = server.status == b'I' && server.expected.is_settled();
        let may_hold = is_idle && !inbox.is_batch_open() && !end.is_ending;
        let mut is_withheld = may_hold && (end.needs_token || self.databases.has_commands());
        self.ready.set(Hold::Token, is_withheld);
        if server.status != b'I' {
            return false;
        }
        let is_last = may_hold && !inbox.is_passing() && inbox.is_empty() && !inbox.is_fresh();
        if self.ddl.transaction_ended(context, settings.traits(), is_last) {
            self.ready.set(Hold::Ddl, true);
            is_withheld = true;
        }
        if is_idle && inbox.is_between_requests() {
            settings.remove_traits(Flags::DEFINES);
        }
        // A global commit has already waited until its voters caught up.
        let is_delayed =
            is_idle && self.flow.transaction_ended(context, is_last && !end.is_global_commit);
        // The other holds are released first, and the session writes no output during the delay.
        if is_delayed && !is_withheld {
            self.ready.set(Hold::Flow, true);
        }
        is_withheld || is_delayed
    }

    /// Announces the DDL for which the ReadyForQuery is withheld.
    pub(super) async fn announce_ddl(&mut self, context: &SessionContext, out: &mut Vec<u8>) {
        self.ddl.announce(context).await;
        self.ready.release(Hold::Ddl, out);
    }

    pub(super) fn connection_closed(&mut self, out: &mut Vec<u8>) {
        self.ready.release(Hold::Ddl, out);
        (self.maintenance, self.databases) = Default::default();
        self.note_idle();
    }
}
