//! Decides which commits can be reported as durable, and what happens when too few members acknowledge them.
//!
//! A *position* is an LSN of the local server. Peers acknowledge *commit* LSNs, but the server waits for the *end* LSN
//! of a commit, so each pair is retained until enough members have acknowledged it.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// The durability class, which determines what a commit waits for.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// The local disk.
    #[default]
    Local,
    /// The disks of enough members.
    Quorum,
    /// Visibility to readers on enough members, which also have the commit on disk.
    Applied,
}

/// The behavior while too few members are reachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnLostQuorum {
    /// Commits wait until enough members are back.
    #[default]
    Block,
    /// Commits wait only for the local disk until enough members are back and have caught up.
    Degrade,
}

/// How many members, including the origin, must have a commit: the configured number, or a majority if that is 0.
pub fn needed(members: usize, configured: usize) -> usize {
    if configured == 0 { members / 2 + 1 } else { configured }
}

/// The last commit up to which enough members have all transactions, given each peer's acknowledgment. `None` means no
/// limit, because the origin alone is enough.
pub fn reached(acknowledged: impl IntoIterator<Item = Lsn>, needed: usize) -> Option<Lsn> {
    let peers_needed = needed.saturating_sub(1);
    let nth = peers_needed.checked_sub(1)?;
    let mut sorted: Vec<Lsn> = acknowledged.into_iter().collect();
    sorted.sort_unstable_by(|a, b| b.cmp(a));
    Some(sorted.get(nth).copied().unwrap_or(Lsn::ZERO))
}

/// Whether the origin and the peers that are ahead of the peer at position `own` form a quorum without that peer. The
/// most advanced peer is never outside the quorum, and peers at the same position do not count as ahead.
pub fn is_outside_quorum<P: Ord>(
    own: &P,
    peers: impl IntoIterator<Item = P>,
    needed: usize,
) -> bool {
    let ahead = peers.into_iter().filter(|peer| peer > own).count();
    ahead > 0 && ahead + 1 >= needed
}

/// A commit, or several commits that are acknowledged together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Commit {
    commit_lsn: Lsn,
    end_lsn: Lsn,
    /// When the first of the commits was recorded, in milliseconds.
    at_ms: u64,
}

/// The commits that too few members have acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingCommits {
    commits: VecDeque<Commit>,
    /// The end of the last commit that enough members have.
    safe: Lsn,
    entries_max: usize,
}

impl PendingCommits {
    /// Creates an empty queue of at most `entries_max` entries (at least 2). Beyond that, adjacent commits are
    /// acknowledged together, which can only delay the earlier one.
    pub fn new(entries_max: usize) -> Self {
        Self { commits: VecDeque::new(), safe: Lsn::ZERO, entries_max: entries_max.max(2) }
    }

    /// Records a commit. Commits must be recorded in LSN order.
    pub fn push(&mut self, commit_lsn: Lsn, end_lsn: Lsn, now_ms: u64) {
        if self.commits.len() >= self.entries_max {
            self.halve();
        }
        self.commits.push_back(Commit { commit_lsn, end_lsn, at_ms: now_ms });
    }

    /// Records that enough members have all commits through `reached` (see [`reached`]). Returns whether any commit
    /// became durable.
    pub fn acknowledge(&mut self, reached: Option<Lsn>) -> bool {
        let before = self.commits.len();
        while let Some(first) = self.commits.front() {
            if reached.is_some_and(|reached| first.commit_lsn > reached) {
                break;
            }
            self.safe = first.end_lsn;
            self.commits.pop_front();
        }
        self.commits.len() < before
    }

    /// The durable position, given the local flush position. The two are equal if no commit is pending.
    pub fn position(&self, own: Lsn) -> Lsn {
        if self.commits.is_empty() { own } else { own.min(self.safe) }
    }

    /// How long the oldest commit has been waiting.
    pub fn age_ms(&self, now_ms: u64) -> Option<u64> {
        self.commits.front().map(|oldest| now_ms.saturating_sub(oldest.at_ms))
    }

    /// Merges each pair of adjacent entries into one, which becomes durable with the later entry.
    fn halve(&mut self) {
        let old = std::mem::take(&mut self.commits);
        let mut old = old.into_iter();
        while let Some(first) = old.next() {
            let last = old.next().unwrap_or(first);
            self.commits.push_back(Commit { at_ms: first.at_ms, ..last });
        }
    }
}

/// Whether enough members acknowledge commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quorum {
    /// The quorum is met, or no commit has waited long enough to show otherwise.
    #[default]
    Met,
    /// The quorum has been lost since this time (milliseconds), and commits wait.
    Lost(u64),
    /// The quorum has been lost since this time (milliseconds), and commits do not wait for it.
    Degraded(u64),
}

/// The input of a [`QuorumMonitor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    /// The number of connected members, including the origin.
    pub connected: usize,
    /// The number of members required.
    pub needed: usize,
    /// How long the oldest pending commit, if any, has been waiting.
    pub waiting_ms: Option<u64>,
}

/// Tracks whether a quorum of members acknowledges commits.
#[derive(Clone, Copy, Debug)]
pub struct QuorumMonitor {
    on_lost: OnLostQuorum,
    after_ms: u64,
    short_since_ms: Option<u64>,
    state: Quorum,
}

impl QuorumMonitor {
    /// The quorum counts as lost when a commit has waited, or too few members were connected, for `after_ms`.
    pub fn new(on_lost: OnLostQuorum, after_ms: u64) -> Self {
        Self { on_lost, after_ms, short_since_ms: None, state: Quorum::Met }
    }

    /// Reevaluates the quorum, and returns the new state if it has changed.
    ///
    /// The quorum is met again when enough members are connected and have caught up, meaning that the oldest commit has
    /// waited for less than a quarter of the limit.
    pub fn step(&mut self, now_ms: u64, facts: Facts) -> Option<Quorum> {
        let short = facts.connected < facts.needed;
        self.short_since_ms = short.then(|| self.short_since_ms.unwrap_or(now_ms));
        let short_ms = self.short_since_ms.map(|since| now_ms.saturating_sub(since));
        let longest_ms = short_ms.max(facts.waiting_ms);
        let state = match self.state {
            Quorum::Met => match longest_ms.filter(|ms| *ms >= self.after_ms) {
                None => Quorum::Met,
                Some(ms) => {
                    let since_ms = now_ms.saturating_sub(ms);
                    match self.on_lost {
                        OnLostQuorum::Block => Quorum::Lost(since_ms),
                        OnLostQuorum::Degrade => Quorum::Degraded(since_ms),
                    }
                }
            },
            lost @ (Quorum::Lost(_) | Quorum::Degraded(_)) => {
                let caught_up = facts.waiting_ms.is_none_or(|ms| ms <= self.after_ms / 4);
                if !short && caught_up { Quorum::Met } else { lost }
            }
        };
        let changed = state != self.state;
        self.state = state;
        changed.then_some(state)
    }

    /// The state that [`QuorumMonitor::step`] last returned.
    pub fn state(&self) -> Quorum {
        self.state
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_peer_is_outside_the_quorum_only_if_the_quorum_does_not_need_it() {
        let outside = |peers: &[u64], needed| -> Vec<u64> {
            let is_outside = |own: &u64| is_outside_quorum(own, peers.iter().copied(), needed);
            peers.iter().copied().filter(is_outside).collect()
        };
        assert_eq!(outside(&[9, 7], 2), [7]);
        assert_eq!(outside(&[9, 9], 2), [0; 0]);
        assert_eq!(outside(&[9, 7], 3), [0; 0]);
        assert_eq!(outside(&[9, 8, 7, 6], 3), [7, 6]);
        assert_eq!(outside(&[9, 7], 1), [7]);
    }

    #[test]
    fn a_majority_is_more_than_half() {
        let majorities: Vec<_> = (1..=6).map(|members| needed(members, 0)).collect();
        assert_eq!(majorities, [1, 2, 2, 3, 3, 4]);
        assert_eq!(needed(3, 3), 3);
    }

    #[test]
    fn the_slowest_required_peer_determines_the_quorum_position() {
        let acknowledged = [Lsn(5), Lsn(9), Lsn(7)];
        assert_eq!(reached(acknowledged, 1), None);
        assert_eq!(reached(acknowledged, 2), Some(Lsn(9)));
        assert_eq!(reached(acknowledged, 4), Some(Lsn(5)));
        assert_eq!(reached(acknowledged, 5), Some(Lsn::ZERO), "there is no fifth member");
        assert_eq!(reached([], 0), None);
    }

    #[test]
    fn acknowledging_a_commit_advances_the_durable_position_to_its_end() {
        let mut pending = PendingCommits::new(8);
        pending.push(Lsn(10), Lsn(15), 100);
        pending.push(Lsn(20), Lsn(25), 200);
        assert_eq!(pending.position(Lsn(25)), Lsn::ZERO);
        assert!(!pending.acknowledge(Some(Lsn(9))));
        assert!(pending.acknowledge(Some(Lsn(10))));
        assert_eq!(pending.position(Lsn(25)), Lsn(15));
        assert_eq!(pending.position(Lsn(12)), Lsn(12), "never beyond the own disk");
        assert_eq!(pending.age_ms(250), Some(50));
        assert!(pending.acknowledge(Some(Lsn(20))));
        assert_eq!(pending.position(Lsn(40)), Lsn(40), "what follows holds nothing to wait for");
        assert_eq!(pending.age_ms(250), None);
    }

    fn facts(connected: usize, waiting_ms: Option<u64>) -> Facts {
        Facts { connected, needed: 2, waiting_ms }
    }

    #[test]
    fn quorum_is_lost_after_the_timeout_and_regained_when_peers_catch_up() {
        let mut watch = QuorumMonitor::new(OnLostQuorum::Degrade, 1000);
        assert_eq!(watch.step(5000, facts(2, Some(999))), None);
        assert_eq!(watch.step(6000, facts(2, Some(1000))), Some(Quorum::Degraded(5000)));
        assert_eq!(watch.step(6100, facts(2, Some(251))), None, "not caught up yet");
        assert_eq!(watch.step(6200, facts(1, None)), None, "nothing waits, but nobody is there");
        assert_eq!(watch.step(6300, facts(2, Some(250))), Some(Quorum::Met));
        assert_eq!(watch.step(6400, facts(1, None)), None);
        assert_eq!(watch.step(7399, facts(1, None)), None);
        assert_eq!(watch.step(7400, facts(1, None)), Some(Quorum::Degraded(6400)));
        let mut blocking = QuorumMonitor::new(OnLostQuorum::Block, 0);
        assert_eq!(blocking.step(1, facts(1, None)), Some(Quorum::Lost(1)));
        assert_eq!(blocking.state(), Quorum::Lost(1));
    }

    proptest! {
        /// This holds even when entries are merged to save memory.
        #[test]
        fn durability_requires_acknowledgment(gaps in prop::collection::vec(2..9u64, 1..80), reached in 0..600u64) {
            let mut pending = PendingCommits::new(4);
            let mut commits = Vec::new();
            let mut at = 0;
            for (gap, now) in gaps.iter().zip(0..) {
                at += gap;
                commits.push((Lsn(at), Lsn(at + 1)));
                pending.push(Lsn(at), Lsn(at + 1), now);
                prop_assert!(pending.commits.len() <= 4);
            }
            pending.acknowledge(Some(Lsn(reached)));
            let safe = pending.position(Lsn(at + 1));
            for (commit, end) in &commits {
                prop_assert!(end > &safe || commit <= &Lsn(reached), "{commit} is not acknowledged");
            }
            pending.acknowledge(Some(Lsn(at)));
            prop_assert_eq!(pending.position(Lsn(at + 1)), Lsn(at + 1), "the last one is never forgotten");
        }
    }
}
