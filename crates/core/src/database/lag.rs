//! Measures the replication lag of one database from the positions that its nodes report. The age of probe rows cannot
//! be used, because probes stop while a database is idle.

use std::collections::{BTreeMap, VecDeque};

use super::reconcile::lacks;
use crate::ids::NodeId;
use crate::version::VersionVector;

/// The maximum number of samples. Beyond it, the two oldest samples are merged, which can only overstate a lag.
const SAMPLES_MAX: usize = 1024;

/// The lag of each node, in milliseconds.
pub type NodeLags = BTreeMap<NodeId, u64>;

/// The lag of a node that lacks transactions of unknown age. It exceeds every limit.
pub const UNKNOWN_LAG_MS: u64 = u64::MAX;

/// The transactions that predate a [`LagTracker`], and the nodes that are known to have applied them.
#[derive(Debug, Default)]
pub struct Baseline {
    /// The positions of the last suspension, or else of the first reports.
    pub positions: Option<VersionVector>,
    applied: BTreeMap<NodeId, VersionVector>,
}

impl Baseline {
    /// Records what a node has applied.
    pub fn record(&mut self, node: NodeId, applied: &VersionVector) {
        self.applied.entry(node).or_default().merge(applied);
    }

    /// Whether a node has reported its positions.
    pub fn has_report(&self, node: NodeId) -> bool {
        self.applied.contains_key(&node)
    }

    /// Whether a node may lack one of the baseline's transactions. A node that is down thus counts as stale even before
    /// it returns.
    pub fn is_stale(&self, node: NodeId, members: &[NodeId]) -> bool {
        let origins = members.iter().copied().filter(|origin| *origin != node);
        self.positions.as_ref().is_some_and(|positions| {
            lacks(self.applied.get(&node).unwrap_or(&VersionVector::new()), positions, origins)
        })
    }
}

/// Records when transactions became known, until all members have applied them.
#[derive(Debug, Default)]
pub struct LagTracker {
    /// Ascending positions, each with the time at which it was first reported.
    samples: VecDeque<(u64, VersionVector)>,
    /// The last report of each member.
    reported: BTreeMap<NodeId, VersionVector>,
}

impl LagTracker {
    /// Takes the positions of the responding nodes, including their own commits. Returns for how long the oldest
    /// transaction that a member lacks has been known. A transaction that no responding node has does not count.
    pub fn update(
        &mut self,
        now_ms: u64,
        members: &[NodeId],
        reports: BTreeMap<NodeId, VersionVector>,
    ) -> NodeLags {
        let mut available = VersionVector::new();
        reports.values().for_each(|positions| available.merge(positions));
        self.reported.extend(reports);
        let mut latest = self.samples.back().map(|(_, latest)| latest.clone()).unwrap_or_default();
        if !latest.covers(&available) {
            latest.merge(&available);
            self.samples.push_back((now_ms, latest));
        }
        if self.samples.len() > SAMPLES_MAX
            && let Some((oldest_ms, _)) = self.samples.pop_front()
        {
            self.samples[0].0 = oldest_ms;
        }
        let (mut lags, mut obsolete) = (NodeLags::new(), self.samples.len().saturating_sub(1));
        for node in members {
            let applied = self.reported.entry(*node).or_default();
            let next = self.samples.partition_point(|(_, sample)| {
                members.iter().filter(|origin| *origin != node).all(|origin| {
                    applied.get(*origin) >= sample.get(*origin).min(available.get(*origin))
                })
            });
            lags.insert(
                *node,
                self.samples.get(next).map_or(0, |(at_ms, _)| now_ms.saturating_sub(*at_ms)),
            );
            // A node that misses one report must not erase the age of its transactions.
            let passed = self.samples.partition_point(|(_, sample)| {
                members
                    .iter()
                    .all(|origin| origin == node || applied.get(*origin) >= sample.get(*origin))
            });
            obsolete = obsolete.min(passed);
        }
        self.samples.drain(..obsolete);
        lags
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::lsn::Lsn;

    /// Takes the positions of three nodes in the stream of node 1; 0 stands for no response.
    fn update(tracker: &mut LagTracker, now_ms: u64, positions: [u64; 3]) -> Vec<u64> {
        let nodes = [1, 2, 3].map(|number| NodeId::new(number).unwrap());
        let reports = nodes.into_iter().zip(positions).filter(|(_, lsn)| *lsn > 0);
        let reports =
            reports.map(|(node, lsn)| (node, VersionVector::from_iter([(nodes[0], Lsn(lsn))])));
        tracker.update(now_ms, &nodes, reports.collect()).into_values().collect()
    }

    #[test]
    fn lag_is_the_age_of_the_oldest_missing_transaction() {
        let tracker = &mut LagTracker::default();
        assert_eq!(update(tracker, 0, [1, 1, 1]), [0, 0, 0]);
        assert_eq!(update(tracker, 100, [2, 1, 1]), [0, 0, 0], "idle time is not lag");
        assert_eq!(update(tracker, 110, [3, 2, 1]), [0, 0, 10]);
        assert_eq!(update(tracker, 120, [3, 2, 0]), [0, 10, 20]);
        assert_eq!(update(tracker, 130, [0, 2, 2]), [0, 0, 0], "only a lost node has more");
        assert_eq!(update(tracker, 140, [3, 3, 2]), [0, 0, 30]);
    }

    #[test]
    fn a_node_is_stale_until_it_reports_the_baseline() {
        let nodes = [1, 2, 3].map(|number| NodeId::new(number).unwrap());
        let at = |lsn| VersionVector::from_iter([(nodes[0], Lsn(lsn))]);
        let mut baseline = Baseline { positions: Some(at(5)), ..Baseline::default() };
        baseline.record(nodes[1], &at(4));
        assert_eq!(nodes.map(|node| baseline.is_stale(node, &nodes)), [false, true, true]);
        baseline.record(nodes[1], &at(5));
        assert_eq!(nodes.map(|node| baseline.is_stale(node, &nodes)), [false, false, true]);
        assert!(!baseline.is_stale(nodes[2], &nodes[1..]), "the origin has been removed");
    }

    #[test]
    fn a_stalled_node_keeps_its_lag_within_limited_memory() {
        let tracker = &mut LagTracker::default();
        for lsn in 2..2000 {
            assert_eq!(update(tracker, lsn, [lsn, lsn, 1]), [0, 0, lsn - 2]);
        }
        assert_eq!(tracker.samples.len(), SAMPLES_MAX);
    }
}
