//! The statements that the router inserts around a commit. Each marker contains the *scope guard*, which fails if the
//! transaction would commit changes without the vote that its commit scope requires.

use crate::servers::connection::Connection;
use crate::session::sql_text::without_comments;

macro_rules! marker {
    ($start:expr) => {
        without_comments!(concat!(
            $start,
            include_str!("enable_warnings.sql"),
            include_str!("scope_guard.sql")
        ))
    };
}

pub(super) const OUTCOME_MARKER: &str = marker!(include_str!("outcome_marker.sql"));
/// The same through an installed function, which is cheaper to plan.
const OUTCOME_MARKER_CALL: &str = "select * from synapsedb.mark_commit($1, $2)";
/// The parameters of both, as in a Parse message: text and boolean.
pub(super) const OUTCOME_MARKER_TYPES: &[u8] = b"\0\x02\0\0\0\x19\0\0\0\x10";
pub(super) const ENDPOINT_MARKER: &str = marker!(include_str!("endpoint_marker.sql"));
/// For a transaction that needs no marker.
pub(super) const GUARD: &str = marker!("select\n");
/// Reads the commit scope before an intercepted commit.
pub(super) const PROBE: &str = without_comments!(include_str!("scope_probe.sql"));
/// Reports what unknown code has changed.
pub(super) const HIDDEN_CHANGES: &str = without_comments!(include_str!("hidden_changes.sql"));

/// The outcome marker for a connection on which it is not prepared.
pub(super) fn unprepared_outcome_marker(server: &Connection) -> &'static str {
    if server.has_marker_function { OUTCOME_MARKER_CALL } else { OUTCOME_MARKER }
}

/// The statements that follow a request in which no marker could be inserted.
pub(super) const CLOSE_BRACKET: &str = without_comments!(include_str!("bracket_close.sql"));
pub(super) const CONFIRM: &str = without_comments!(include_str!("confirm.sql"));
