//! Reports a commit whose wait for other members was cancelled as an error. PostgreSQL reports a warning and success,
//! but the transaction may still be discarded in a failover.

use bytes::Bytes;
use synapsedb_pg::wire::backend;

use crate::wire::messages::{Failure, error_field};

/// The function that raises the warning. Unlike the message, its name does not depend on `lc_messages`.
const ROUTINE: &str = "SyncRepWaitForLSN";

/// The state of the request in progress with respect to that warning.
#[derive(Debug, Default)]
pub(super) struct CommitWarnings {
    /// A marker has lowered `client_min_messages` for the commit: the client did not ask for warnings.
    are_unwanted: bool,
    /// The client has received the error, so the rest of the response is dropped.
    has_failed: bool,
}

impl CommitWarnings {
    /// Takes the DataRow of a marker, whose last column shows whether it has lowered `client_min_messages`.
    pub(super) fn note_marker(&mut self, row: &[u8]) {
        self.are_unwanted |= row.ends_with(b"warning");
    }

    /// The commit that followed the marker is over.
    pub(super) fn statement_ended(&mut self) {
        self.are_unwanted = false;
    }

    /// The error that replaces this NoticeResponse, if it reports a cancelled wait.
    pub(super) fn error_for(&mut self, notice: &[u8]) -> Option<Bytes> {
        // If the session was terminated instead, the connection is lost next, and that is reported.
        let is_cancel = is_warning(notice) && error_field(notice, b'C') != Some("57P01");
        if !is_cancel || error_field(notice, b'R') != Some(ROUTINE) {
            return None;
        }
        self.has_failed = true;
        let failure = Failure {
            sqlstate: "08007",
            message: "the wait for other members to confirm the commit was cancelled; the transaction is committed \
                      on the primary, but may be discarded in a failover"
                .to_owned(),
            hint: "Check whether the transaction took effect before retrying it.".to_owned(),
        };
        Some(failure.error())
    }

    /// Whether the server sent this NoticeResponse only because of the marker.
    pub(super) fn is_unwanted(&self, notice: &[u8]) -> bool {
        self.are_unwanted && is_warning(notice)
    }

    /// Whether a message of this type is dropped because it follows the error.
    pub(super) fn drops(&self, tag: u8) -> bool {
        self.has_failed
            && !matches!(
                tag,
                backend::READY_FOR_QUERY
                    | backend::PARAMETER_STATUS
                    | backend::NOTIFICATION_RESPONSE
                    | backend::COPY_IN_RESPONSE
            )
    }
}

fn is_warning(notice: &[u8]) -> bool {
    error_field(notice, b'V') == Some("WARNING")
}
