//! Determines exactly which row versions a transaction had not seen, for a vote on that transaction.
//!
//! The search covers the commits that the transaction had not seen, so it does not depend on the order of commit
//! times. Pruned commits do not matter: the transaction's origin has applied them, which it could not have done for a
//! row that the prepared transaction locks there.

use std::collections::BTreeSet;

use super::{History, Visibility, Writer};
use crate::ids::NodeId;
use crate::time::Timestamp;

/// The commit time of a row version, and the node that its replication origin names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// When the local transaction that wrote the row committed.
    pub time: Timestamp,
    /// `None` if the origin is not that of a node. The row is then local, inherited from a copied server, or repaired.
    pub node: Option<NodeId>,
}

impl History {
    /// Returns the stamps that belong to a commit which `writer` had not seen. The history must include the commits
    /// that wrote the rows. If several commits share a stamp, `writer` must have seen all of them.
    pub fn unseen_stamps(
        &self,
        here: NodeId,
        writer: &Writer<'_>,
        stamps: &BTreeSet<Stamp>,
    ) -> BTreeSet<Stamp> {
        let mut unseen = BTreeSet::new();
        for (&node, commits) in &self.commits {
            let first = commits.count_through(writer.seen_through(node));
            let times: BTreeSet<_> = if stamps.len() < commits.len() - first {
                let times = stamps.iter().map(|stamp| stamp.time);
                times
                    .filter(|time| commits.between_from(first, *time, *time).next().is_some())
                    .collect()
            } else {
                commits.range(first..commits.len()).map(|commit| commit.time).collect()
            };
            for time in times {
                let same_time = stamps.range(Stamp { time, node: None }..);
                for stamp in same_time.take_while(|stamp| stamp.time == time) {
                    let is_of_another = stamp.node.is_some_and(|other| {
                        other != node && self.commit_at(other, time).is_some()
                    });
                    // The writer may have seen another copy of a global transaction.
                    let is_seen = self.only_commit_at(node, time).is_some()
                        && self.seen(here, writer.vector, node, time, None) == Visibility::Covered;
                    if !is_of_another && !is_seen {
                        unseen.insert(*stamp);
                    }
                }
            }
        }
        unseen
    }

    /// Whether the commit of the top-level transaction `xid` of `origin` is retained.
    pub fn has_commit(&self, origin: NodeId, time: Timestamp, xid: u32) -> bool {
        let commits = self.commits.get(&origin);
        commits
            .is_some_and(|commits| commits.between(time, time).rev().any(|(_, it)| it.xid == xid))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{commit, node, vector, version};
    use super::*;

    /// Whether a transaction of node 1 that had seen LSN 10 of nodes 2 and 3 had not seen this stamp.
    fn is_unseen(commits: &[(u16, u64, i64)], time: i64, of: Option<u16>) -> bool {
        let mut history = History::new(10);
        for (origin, lsn, time) in commits {
            history.committed(node(*origin), commit(*lsn, *time), &vector(&[]));
        }
        let writer = Writer { version: version(1, 0, 0), vector: &vector(&[(2, 10), (3, 10)]) };
        let stamps = BTreeSet::from([Stamp { time: Timestamp(time), node: of.map(node) }]);
        !history.unseen_stamps(node(3), &writer, &stamps).is_empty()
    }

    #[test]
    fn visibility_depends_on_the_commit_position_not_the_timestamp() {
        let commits = [(2, 10, 9_000_000), (2, 11, 5), (1, 99, 7)];
        assert!(is_unseen(&commits, 5, Some(2)));
        assert!(!is_unseen(&commits, 9_000_000, Some(2)));
        assert!(!is_unseen(&commits, 7, Some(1)), "the transaction's own origin");
        assert!(!is_unseen(&commits, 1, Some(2)), "a pruned commit");
    }

    #[test]
    fn a_commit_is_found_by_its_timestamp_when_timestamps_are_out_of_order() {
        let time = |lsn: u64| (10 * lsn + 41 * (lsn % 5)).cast_signed();
        let commits: Vec<_> = (1..100).map(|lsn| (2, lsn, time(lsn))).collect();
        for lsn in 1..100 {
            assert_eq!(is_unseen(&commits, time(lsn), Some(2)), lsn > 10, "{lsn}");
        }
        assert!(!is_unseen(&commits, 505, Some(2)));
    }

    #[test]
    fn a_commit_timestamp_without_an_origin_matches_the_commits_of_any_node() {
        let commits = [(2, 11, 5), (3, 10, 6), (3, 11, 7)];
        assert!(is_unseen(&commits, 5, None) && is_unseen(&commits, 7, None));
        assert!(!is_unseen(&commits, 6, None));
    }

    #[test]
    fn all_commits_of_a_node_in_one_microsecond_must_have_been_seen() {
        assert!(is_unseen(&[(2, 10, 5), (2, 11, 5)], 5, Some(2)));
        assert!(!is_unseen(&[(2, 10, 5), (3, 11, 5)], 5, Some(2)));
    }
}
