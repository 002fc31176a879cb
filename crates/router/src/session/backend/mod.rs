//! The state of a session that has its own backend, which is the default.
//!
//! The backend serves one client and ends with it, so the client's messages pass unchanged. The router only records
//! what it needs to replace the backend after a failover, a switchover or a handover. It does so only while it can
//! prove that the new backend is equivalent (`proof`); any other session is *pinned*, and ends with its backend.
//! `lifecycle::own_backend` routes the transactions of such a session.

mod mode;
pub(super) mod proof;
pub(super) mod restoration;
pub(super) mod type_oids;

use std::time::Instant;

use super::context::SessionContext;
use crate::servers::connection::Connection;
use crate::wire::messages::Failure;
pub(super) use mode::OwnBackendMode;

/// A session's backend between transactions.
#[derive(Default)]
pub(crate) struct OwnBackend {
    /// Absent during a transaction, and from the loss of a backend until the next request.
    pub(super) idle: Option<Box<Connection>>,
    /// The idle backend has closed its connection.
    pub(super) is_lost: bool,
    /// The session has moved to the primary, and does not return to a replica.
    pub(super) stays_on_primary: bool,
    /// The start of the backend whose OIDs the proof has recorded.
    pub(super) oids_noted: Option<Instant>,
}

/// Ends a session during a request, because the client would notice that its backend was replaced.
fn termination(context: &SessionContext, why: &str) -> Failure {
    let (sqlstate, hint) = match context.entry.may_commit.get() {
        true => ("08007", "Connect again. The request may have taken effect."),
        false => ("57P01", "Connect again."),
    };
    Failure::new(sqlstate, format!("terminating connection because {why}"), hint)
}
