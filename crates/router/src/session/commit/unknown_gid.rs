//! Replaces the error for an unknown GID while a former primary may hold the prepared transaction.
//!
//! A transaction manager takes SQLSTATE 42704 to mean that the transaction has already been finished.

use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;

use crate::wire::messages::{Failure, error_field};

/// The function that raises the error. Unlike the message, its name does not depend on `lc_messages`.
const ROUTINE: &str = "LockGXact";

/// The error that replaces this ErrorResponse, if any. A term is retained while its prepared transactions exist.
pub(crate) fn error_for(error: &[u8], state: &ClusterState) -> Option<Bytes> {
    if error_field(error, b'C') != Some("42704") || error_field(error, b'R') != Some(ROUTINE) {
        return None;
    }
    let was_primary = |node: &NodeId| {
        state.primary != Some(*node) && state.terms.ended().any(|term| term.node == *node)
    };
    let former = state.present().map(|(node, _)| node).filter(was_primary);
    let former: Vec<_> = former.map(|node| format!("node {node}")).collect();
    if former.is_empty() {
        return None;
    }
    let failure = Failure {
        sqlstate: "55000",
        message: format!(
            "{} on this node, but may still be prepared on a former primary: {}",
            error_field(error, b'M')?,
            former.join(", ")
        ),
        hint: "Find the transaction with `synapsedb txn ls` and finish it with `synapsedb txn resolve`. \
               `synapsedb orphans ls` lists it if it was rolled back because of a conflict."
            .to_owned(),
    };
    Some(failure.error())
}
