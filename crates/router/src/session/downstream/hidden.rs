//! Consumes the responses to the router's own statements.

use synapsedb_pg::wire::backend;

use super::ResponseForwarder;
use crate::servers::connection::Connection;
use crate::session::commit::hidden_changes::HiddenChanges;
use crate::wire::messages;

impl ResponseForwarder<'_> {
    /// Whether a message belongs to the response to a marker or to the end of a wrapper.
    pub(super) fn answers_marker(&mut self, server: &mut Connection, tag: u8, body: &[u8]) -> bool {
        if !server.expected.is_marking() && !self.commit.wrapper.is_ending() {
            return false;
        }
        match tag {
            backend::COMMAND_COMPLETE => {
                self.modules.into_iter().for_each(|module| module.note_hidden_tag(server, body));
                server.expected.marked();
                true
            }
            backend::DATA_ROW if self.takes_hidden_changes(body) => true,
            backend::DATA_ROW if self.statements.takes_saved_settings(self.context, body) => true,
            backend::DATA_ROW if self.completion.maintenance.takes_row(body) => true,
            backend::DATA_ROW
                if self.modules.into_iter().any(|module| module.takes_row(self, body)) =>
            {
                true
            }
            backend::DATA_ROW if self.commit.scope.is_probing() => {
                self.commit.scope.note_row(body);
                true
            }
            backend::DATA_ROW => {
                self.commit.warnings.note_marker(body);
                self.commit.confirmation.note_write();
                true
            }
            backend::BIND_COMPLETE | backend::ROW_DESCRIPTION => true,
            _ => false,
        }
    }

    fn takes_hidden_changes(&mut self, body: &[u8]) -> bool {
        let publication = &mut self.completion.publication;
        let hidden = publication.has_unknown_code().then(|| HiddenChanges::of(body)).flatten();
        let Some(hidden) = hidden else { return false };
        // That code could suppress the warning of a canceled wait.
        self.commit.confirmation.is_due |= hidden.has_deferred_code;
        publication.note_hidden_changes(hidden);
        true
    }
}

/// Whether a message belongs to the hidden response to the router's own Query.
pub(super) fn answers_prelude(server: &mut Connection, tag: u8, body: &[u8]) -> bool {
    match tag {
        backend::READY_FOR_QUERY => !server.expected.ready(|_| {}),
        // The client must see an error that ends its session or aborts its transaction.
        backend::ERROR_RESPONSE => {
            server.status == b'I' && messages::error_field(body, b'V') == Some("ERROR")
        }
        backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => false,
        _ => true,
    }
}
