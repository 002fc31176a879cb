//! Runs an autocommit Query inside a hidden transaction block, so that the endpoint marker can precede its commit.
//!
//! The query string is sent unchanged. The server's last CommandComplete is withheld until the commit has succeeded,
//! which is when the server would have sent it.

use synapsedb_pg::wire::backend;

use super::input_buffer::InputBuffer;
use crate::servers::connection::Connection;
use crate::wire::messages::put_message;

const COMMIT: &str = concat!(include_str!("endpoint_marker.sql"), ";commit");

/// The hidden transaction block around the request in progress.
#[derive(Debug, Default)]
pub(super) struct Wrapper {
    phase: Phase,
    /// The statement that ends the block, until it can be sent.
    unsent_end: Option<&'static str>,
    /// The last CommandComplete, and the ParameterStatus messages after it.
    withheld: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Inactive,
    /// The server responds to the client's request.
    Running,
    /// The server responds to the statement that ends the block.
    Ending,
}

impl Wrapper {
    /// BEGIN was sent, and the client's request follows.
    pub(super) fn start(&mut self) {
        self.phase = Phase::Running;
    }

    pub(super) fn is_active(&self) -> bool {
        self.phase != Phase::Inactive
    }

    pub(super) fn is_ending(&self) -> bool {
        self.phase == Phase::Ending
    }

    /// Takes the server's ReadyForQuery. Returns whether the block is still open, so that the client must not see it.
    pub(super) fn continues_after(&mut self, status: u8) -> bool {
        if !self.is_active() || status == b'I' {
            self.phase = Phase::Inactive;
            return false;
        }
        self.unsent_end = Some(if status == b'T' { COMMIT } else { "rollback" });
        self.phase = Phase::Ending;
        true
    }

    /// The buffer for a message of this type, if it must be withheld.
    pub(super) fn withholds(&mut self, tag: u8) -> Option<&mut Vec<u8>> {
        let is_last = matches!(tag, backend::COMMAND_COMPLETE | backend::PARAMETER_STATUS);
        (self.phase == Phase::Running && is_last).then_some(&mut self.withheld)
    }

    /// The withheld messages, if they must precede a message of this type whose body starts with `first`.
    pub(super) fn releases(&mut self, tag: u8, first: Option<u8>) -> Option<&mut Vec<u8>> {
        if self.withheld.is_empty() {
            return None;
        }
        let is_due = match tag {
            backend::READY_FOR_QUERY => first == Some(b'I'),
            backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => self.is_ending(),
            _ => !self.is_ending(),
        };
        is_due.then_some(&mut self.withheld)
    }

    /// The commit has failed, so the client must not see the statement complete.
    pub(super) fn fail(&mut self) {
        self.withheld.clear();
    }

    /// Queues the end of the hidden block once it is due and the client is between two messages.
    pub(super) fn send_end(&mut self, inbox: &InputBuffer, server: &mut Connection) {
        if let Some(sql) = self.unsent_end.take_if(|_| !inbox.is_passing()) {
            put_message(&mut server.unsent, b'Q', &[sql.as_bytes(), b"\0"]);
        }
    }
}
