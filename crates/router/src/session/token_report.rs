//! Reports the consistency token after each write to clients that request it. The token is sent as the ParameterStatus
//! `synapsedb.token` before the write's ReadyForQuery, which is withheld until the token is known. The same
//! mechanism delays the end of a transaction that changes the default commit scope or the list of databases.

use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::sql::statement::OwnSetting;
use synapsedb_pg::sql::traits::Flags;

use super::Session;
use crate::route::token;
use crate::servers::connection::Connection;

/// ReadyForQuery, outside a transaction.
pub(super) const READY: [u8; 6] = [b'Z', 0, 0, 0, 5, b'I'];

/// What a session's token must tell, and to whom.
#[derive(Debug, Default)]
pub(super) struct TokenReport {
    /// The client is told its token after each write.
    is_enabled: bool,
    /// A write was acknowledged whose place is not known yet.
    has_written: bool,
    /// A ReadyForQuery waits for the token.
    kept_ready: bool,
}

impl TokenReport {
    /// The value of `synapsedb.report_token`.
    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(super) fn set_enabled(&mut self, enabled: bool) {
        self.is_enabled = enabled;
    }

    /// A transaction has ended that may have written.
    pub(super) fn note_write(&mut self, has_written: bool) {
        self.has_written |= has_written;
    }

    /// What was written need not be known any more.
    pub(super) fn forget_write(&mut self) {
        self.has_written = false;
    }

    /// Whether a ReadyForQuery waits for the token.
    pub(super) fn keeps_ready(&self) -> bool {
        self.kept_ready
    }

    /// Tells the client its token, and that the server is ready.
    pub(super) fn send(&mut self, token: &VersionVector, out: &mut Vec<u8>) {
        if !self.kept_ready || !self.is_enabled {
            return self.release_ready(out);
        }
        let text = token::to_text(token);
        let mut message = bytes::BytesMut::new();
        let name = OwnSetting::Token.name();
        synapsedb_pg::wire::startup::parameter_status(&mut message, name, &text);
        out.extend_from_slice(&message);
        self.release_ready(out);
    }

    /// Passes a ReadyForQuery on that was kept back.
    pub(super) fn release_ready(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.kept_ready) {
            out.extend_from_slice(&READY);
        }
    }
}

impl Session {
    /// Whether the ReadyForQuery that has just come waits for the token.
    pub(super) fn keeps_back_ready(&mut self, server: &Connection) -> bool {
        // What a function does is not known.
        let wrote = Flags::WRITES.with(Flags::CALLS);
        let reports_token = self.token_report.is_enabled && self.traits.has(wrote);
        self.token_report.kept_ready =
            (reports_token || self.scope.changes_default || self.databases.has_commands())
                && server.status == b'I'
                && server.expected.is_settled()
                && !self.inbox.is_batch_open()
                && !self.ending;
        self.token_report.kept_ready
    }

    /// Whether the transaction at hand counts as a write: by its words, or since a function may have written at the
    /// primary of the split endpoint, whose next read goes elsewhere.
    pub(super) fn may_have_written(&self) -> bool {
        let hides = || self.traits.has(Flags::CALLS) || self.hides_write();
        self.traits.has(Flags::WRITES)
            || self.roams() && !self.traits.has(Flags::UTILITY) && hides()
    }

    /// Whether what the session has written here must be known by its LSN: it may read elsewhere next.
    pub(super) fn must_sample(&self) -> bool {
        self.token_report.kept_ready
            || self.may_have_written()
                && self.may_read_elsewhere()
                && self.reading.consistency.keeps_home()
    }

    /// The server was lost: if a write on it was acknowledged before, its place is not known any more.
    pub(super) fn lost_with(&mut self, server: NodeId) {
        if std::mem::take(&mut self.token_report.has_written)
            && self.may_read_elsewhere()
            && self.reading.consistency.keeps_home()
        {
            self.reading.has_written(server, None);
        }
    }

    /// Takes note of how far the node is, the session's own commit included.
    pub(super) async fn sample(&mut self, server: &mut Connection) {
        let rows = server.ask(include_str!("position.sql")).await;
        let position = rows.ok().and_then(|rows| rows.first()?.first()?.clone());
        let position = position.and_then(|text| text.parse().ok());
        self.reading.has_written(server.node(), position);
        self.token_report.forget_write();
        self.traits.remove(Flags::WRITES);
        Box::pin(self.await_default_scope(server.node())).await;
        Box::pin(self.complete_database_commands(server.node())).await;
        self.token_report.send(&self.reading.token, &mut self.unsent);
    }
}
