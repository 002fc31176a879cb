//! Decides which commits can be reported as durable, and what happens when too few members acknowledge them.
//!
//! A *position* is an LSN of the local server. Peers acknowledge *commit* LSNs, but the server waits for the *end* LSN
//! of a commit, so each pair is retained until enough members have acknowledged it.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::ids::{Incarnation, NodeId};
use crate::lsn::Lsn;
use crate::state::{ClusterState, MemberStatus};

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnLostQuorum {
    /// Commits wait until enough members are back.
    Block,
    /// Commits wait only for the local disk until enough members are back and have caught up.
    Degrade,
}

/// The members whose acknowledgments release the commits of one origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// The peers that count, each with its incarnation if it has registered.
    pub peers: BTreeMap<NodeId, Option<Incarnation>>,
    /// How many members, including the origin, must have a commit.
    pub needed: usize,
    /// The behavior while fewer members acknowledge commits.
    pub on_lost: OnLostQuorum,
    /// Whether the origin needs no other member, and no other node is joining.
    pub is_alone: bool,
}

impl Members {
    /// Determines the members for `origin`, whose agent knows the addresses of the `configured` nodes. `needed` is the
    /// configured number of members, or 0 for a majority.
    ///
    /// Unless `on_lost` is configured, commits degrade in a cluster that has never had more than two members, because
    /// either failure would stop it. A larger cluster has two members only during a replacement, and blocks.
    pub fn of(
        state: &ClusterState,
        origin: NodeId,
        configured: impl IntoIterator<Item = NodeId>,
        needed: usize,
        on_lost: Option<OnLostQuorum>,
    ) -> Self {
        // To be safe, a configured member counts before it is registered, and before Raft's state is known.
        let mut peers: BTreeMap<_, _> = configured.into_iter().map(|node| (node, None)).collect();
        peers.remove(&origin);
        let (mut joining, mut reseeding) = (0, 0);
        for (node, member) in state.members.iter().filter(|(node, _)| **node != origin) {
            peers.remove(node);
            match member.status {
                MemberStatus::Active | MemberStatus::Leaving => {
                    peers.insert(*node, Some(member.incarnation));
                }
                MemberStatus::Joining if member.is_unfinished_join() => joining += 1,
                MemberStatus::Joining => reseeding += 1,
                MemberStatus::Removed => {}
            }
        }
        // Reseeds never leave the origin as a quorum of its own.
        let counted = (peers.len() + 1).max(if reseeding > 0 { 2 } else { 1 });
        let needed = self::needed(counted, needed);
        // Terms are recorded from the third member on, and the cluster state keeps a trace of them.
        let is_pair = peers.len() + reseeding == 1
            && state.members.contains_key(&origin)
            && state.terms.is_unused();
        let by_size = if is_pair { OnLostQuorum::Degrade } else { OnLostQuorum::Block };
        let is_alone = needed == 1 && peers.len() + joining + reseeding == 0;
        Self { peers, needed, on_lost: on_lost.unwrap_or(by_size), is_alone }
    }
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
    /// The behavior while the quorum is lost. It can change with the membership.
    pub on_lost: OnLostQuorum,
    /// How long the oldest pending commit, if any, has been waiting.
    pub waiting_ms: Option<u64>,
}

/// Tracks whether a quorum of members acknowledges commits.
#[derive(Clone, Copy, Debug)]
pub struct QuorumMonitor {
    after_ms: u64,
    short_since_ms: Option<u64>,
    state: Quorum,
}

impl QuorumMonitor {
    /// The quorum counts as lost when a commit has waited, or too few members were connected, for `after_ms`.
    pub fn new(after_ms: u64) -> Self {
        Self { after_ms, short_since_ms: None, state: Quorum::Met }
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
        let lost_since_ms = match self.state {
            Quorum::Met => {
                longest_ms.filter(|ms| *ms >= self.after_ms).map(|ms| now_ms.saturating_sub(ms))
            }
            Quorum::Lost(since_ms) | Quorum::Degraded(since_ms) => {
                let caught_up = facts.waiting_ms.is_none_or(|ms| ms <= self.after_ms / 4);
                (short || !caught_up).then_some(since_ms)
            }
        };
        let state = match (lost_since_ms, facts.on_lost) {
            (None, _) => Quorum::Met,
            (Some(since_ms), OnLostQuorum::Block) => Quorum::Lost(since_ms),
            (Some(since_ms), OnLostQuorum::Degrade) => Quorum::Degraded(since_ms),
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
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::ids::Epoch;
    use crate::state::{Addresses, Member};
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
        Facts { connected, needed: 2, on_lost: OnLostQuorum::Degrade, waiting_ms }
    }

    #[test]
    fn quorum_is_lost_after_the_timeout_and_regained_when_peers_catch_up() {
        let mut watch = QuorumMonitor::new(1000);
        assert_eq!(watch.step(5000, facts(2, Some(999))), None);
        assert_eq!(watch.step(6000, facts(2, Some(1000))), Some(Quorum::Degraded(5000)));
        assert_eq!(watch.step(6100, facts(2, Some(251))), None, "not caught up yet");
        assert_eq!(watch.step(6200, facts(1, None)), None, "nothing waits, but nobody is there");
        assert_eq!(watch.step(6300, facts(2, Some(250))), Some(Quorum::Met));
        assert_eq!(watch.step(6400, facts(1, None)), None);
        assert_eq!(watch.step(7399, facts(1, None)), None);
        assert_eq!(watch.step(7400, facts(1, None)), Some(Quorum::Degraded(6400)));
        let blocking = Facts { on_lost: OnLostQuorum::Block, ..facts(1, None) };
        assert_eq!(watch.step(7500, blocking), Some(Quorum::Lost(6400)));
        assert_eq!(watch.state(), Quorum::Lost(6400));
    }

    fn node(id: u16) -> NodeId {
        NodeId::new(id).unwrap()
    }

    /// The number of members that node 1 needs and its behavior without them, with one letter for each other member:
    /// active, joining, being reseeded, or removed (`x`).
    fn requirement(others: &str, has_had_terms: bool) -> (usize, OnLostQuorum, bool) {
        let mut state = ClusterState::default();
        for (id, letter) in (1..).zip(format!("a{others}").chars()) {
            let (status, incarnation) = match letter {
                'a' => (MemberStatus::Active, Incarnation::FIRST),
                'j' => (MemberStatus::Joining, Incarnation::FIRST),
                'r' => (MemberStatus::Joining, Incarnation(Incarnation::FIRST.0 + 1)),
                _ => (MemberStatus::Removed, Incarnation::FIRST),
            };
            let member = Member {
                uuid: String::new(),
                incarnation,
                status,
                addresses: Addresses::default(),
                system_identifier: String::new(),
                postgres_version: 0,
            };
            state.members.insert(node(id), member);
        }
        if has_had_terms {
            let first = (node(1), Incarnation::FIRST);
            assert!(state.terms.begin(first, Epoch(1), &BTreeMap::new(), &state.shards));
        }
        let members = Members::of(&state, node(1), state.members.keys().copied(), 0, None);
        (members.needed, members.on_lost, members.is_alone)
    }

    #[test]
    fn only_a_cluster_that_has_never_had_three_members_degrades() {
        for others in ["a", "r", "aj", "xa"] {
            assert_eq!(requirement(others, false), (2, OnLostQuorum::Degrade, false), "{others}");
        }
        for others in ["aa", "ar", "rr", "ax", "axj", "rx"] {
            assert_eq!(requirement(others, true), (2, OnLostQuorum::Block, false), "{others}");
        }
        assert_eq!(requirement("aa", false), (2, OnLostQuorum::Block, false));
        let unknown = Members::of(&ClusterState::default(), node(1), [node(2)], 0, None);
        assert_eq!((unknown.needed, unknown.on_lost), (2, OnLostQuorum::Block));
    }

    #[test]
    fn a_single_member_is_alone_until_another_node_begins_to_join() {
        assert_eq!(requirement("", false), (1, OnLostQuorum::Block, true));
        assert_eq!(requirement("xx", true), (1, OnLostQuorum::Block, true));
        assert_eq!(requirement("j", false), (1, OnLostQuorum::Block, false));
        assert!(!Members::of(&ClusterState::default(), node(1), [], 2, None).is_alone);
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
