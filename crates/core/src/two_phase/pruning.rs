//! Decides when a decision can be removed from the decision log.

use std::collections::BTreeMap;

use super::copies::Copies;
use super::decision_log::Status;
use super::gid::Gid;
use crate::ids::NodeId;
use crate::time::Timestamp;
use crate::version::VersionVector;

/// A member's report on one transaction. The report may be out of date, but must contain only durable facts.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// The copies that the member has published, applied or skipped.
    pub copies: &'a Copies,
    /// How far the member has applied the streams of the other nodes.
    pub applied: &'a VersionVector,
}

/// Whether [`Command::Prune`](super::Command::Prune) may be proposed for a transaction.
///
/// An abort is not needed by any member, because an expired transaction is presumed aborted. A commit is needed until
/// every member has committed the transaction and passed every copy. A member that has committed publishes no further
/// copy, so the reports together list all copies. `members` must include joining nodes, and a removed node until the
/// remaining members have applied its stream to the end.
///
/// Pruning also expires the origin's older undecided transactions. To avoid needless aborts, `horizon` should lie in
/// the past by more than the vote timeout plus the allowed clock skew.
pub fn is_prunable(
    gid: &Gid,
    status: Status<'_>,
    horizon: Timestamp,
    members: &[NodeId],
    reports: &BTreeMap<NodeId, Progress<'_>>,
) -> bool {
    let has_finished = |member: &NodeId| {
        reports.get(member).is_some_and(|report| {
            let mut all_copies = reports.values().flat_map(|other| other.copies.iter());
            !report.copies.is_empty()
                && all_copies.all(|(node, lsn)| node == *member || report.applied.get(node) >= lsn)
        })
    };
    gid.time() < horizon
        && match status {
            Status::Committed(_) => members.iter().all(has_finished),
            Status::Aborted => true,
            Status::Undecided | Status::Expired => false,
        }
}
