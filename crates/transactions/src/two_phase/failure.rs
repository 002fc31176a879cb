//! The errors that clients receive for a global transaction.

use std::fmt::Display;

use synapsedb_cluster::transaction_service::CommitFailure;
use synapsedb_core::ids::NodeId;
use synapsedb_core::two_phase::Gid;

const SERIALIZATION_FAILURE: &str = "40001";
const RETRY: &str = "The transaction was rolled back, and might succeed if retried.";
const USE_LOCAL: &str =
    "The transaction was rolled back. Use SET LOCAL synapsedb.commit_scope = 'local' for it.";

fn failure(sqlstate: &str, message: &str, detail: String, hint: &str) -> CommitFailure {
    let (sqlstate, message) = (sqlstate.to_owned(), message.to_owned());
    CommitFailure {
        sqlstate,
        message,
        detail: Some(detail),
        hint: Some(hint.to_owned()),
        violation: None,
    }
}

/// The transaction conflicts with another one.
pub(super) fn conflict(detail: impl Display) -> CommitFailure {
    let message = "could not serialize access due to a concurrent transaction on another node";
    failure(SERIALIZATION_FAILURE, message, detail.to_string(), RETRY)
}

/// The decision log has aborted the transaction, for a reason that it does not record.
pub(super) fn aborted() -> CommitFailure {
    conflict(
        "An older transaction needed the same rows, a node failed or changed its role, or an operator aborted it.",
    )
}

/// A node could not take part.
pub(super) fn unavailable(node: NodeId, reason: impl Display) -> CommitFailure {
    let message = "could not commit the transaction on enough nodes";
    failure(SERIALIZATION_FAILURE, message, format!("Node {node}: {reason}."), RETRY)
}

/// No retry can succeed.
pub(super) fn unsupported(detail: impl Display) -> CommitFailure {
    let message = "cannot commit this transaction in the current commit scope";
    failure("0A000", message, detail.to_string(), USE_LOCAL)
}

/// An operator must act first.
pub(super) fn not_enabled(detail: impl Display, hint: &str) -> CommitFailure {
    let message = "two-phase commit is not available, so the transaction was rolled back";
    failure("55000", message, detail.to_string(), hint)
}

/// The transaction may still commit.
pub(super) fn unknown(gid: &Gid) -> CommitFailure {
    let detail = format!(
        "No decision on \"{gid}\" was received: no majority responded, or the agent is stopping."
    );
    let hint =
        "The transaction commits on all nodes or on none. Check its effects before you retry it.";
    failure("08007", "the outcome of the transaction is unknown", detail, hint)
}

/// Of two reasons for one abort, the one that is more useful to the client: one that rules out a retry, or a conflict.
pub(super) fn more_specific(first: Option<CommitFailure>, second: CommitFailure) -> CommitFailure {
    let rank = |failure: &CommitFailure| {
        (failure.sqlstate != SERIALIZATION_FAILURE, failure.message == aborted().message)
    };
    first.filter(|first| rank(first) >= rank(&second)).unwrap_or(second)
}
