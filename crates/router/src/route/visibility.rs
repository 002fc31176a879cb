//! Computes the changes that a transaction must see from the positions that the members report. Performs no I/O.

use std::collections::BTreeMap;

use synapsedb_cluster::gossip::View;
use synapsedb_cluster::replication_service::Position;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, MemberStatus};
use synapsedb_core::version::VersionVector;

use super::token::{ALL, ReadState};
use crate::config::Consistency;

/// The members' responses to one round of queries, or the reason for each missing response.
pub(crate) type Positions = BTreeMap<NodeId, Result<Position, PollError>>;

/// Why the position of a member is unknown. Each text follows "node N".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PollError {
    #[error("has not been seen yet")]
    Unseen,
    #[error("is down")]
    Down,
    #[error("has stopped")]
    Stopped,
    #[error("does not respond")]
    NoResponse,
    #[error("was not queried")]
    NotQueried,
    #[error("cannot be queried because this router runs without replication")]
    NoReplication,
    #[error("could not be queried: {0}")]
    Request(String),
}

/// The members that may acknowledge writes now, or may have acknowledged writes until now.
pub(crate) fn writers(state: &ClusterState) -> Vec<NodeId> {
    let may_write = |status: MemberStatus| match status {
        MemberStatus::Active | MemberStatus::Leaving => true,
        // A joining member's data is still being copied, so no client is routed to it.
        MemberStatus::Joining | MemberStatus::Removed => false,
    };
    let members = state.members.iter().filter(|(_, member)| may_write(member.status));
    members.map(|(node, _)| *node).collect()
}

/// All commits that were acknowledged to any client before the members were queried.
///
/// # Errors
/// The members that did not respond. No other node knows what they have acknowledged.
pub(crate) fn everything(
    writers: &[NodeId],
    positions: &Positions,
) -> Result<VersionVector, Vec<(NodeId, PollError)>> {
    let (mut all, mut silent) = (VersionVector::new(), Vec::new());
    for (node, answer) in positions {
        match answer {
            // This includes a joining node, which other routers may already consider active.
            Ok(position) => {
                all.advance(*node, position.published);
            }
            Err(why) if writers.contains(node) => silent.push((*node, why.clone())),
            Err(_) => {}
        }
    }
    let unasked = writers.iter().filter(|node| !positions.contains_key(node));
    silent.extend(unasked.map(|node| (*node, PollError::NotQueried)));
    if silent.is_empty() { Ok(all) } else { Err(silent) }
}

/// Whether these responses determine what a session must see. A token retains every origin that it has ever named, so
/// an origin is not awaited if another member has received all of its commits up to the token's position.
pub(crate) fn are_sufficient(reading: &ReadState, positions: &Positions) -> bool {
    let has_responded = |node: NodeId| positions.get(&node).is_some_and(Result::is_ok);
    let is_received = |origin: NodeId, lsn: Lsn| {
        positions.values().flatten().any(|position| position.received_ends.get(origin) >= lsn)
    };
    reading.consistency != Consistency::Global
        && reading.home.is_none_or(has_responded)
        && reading
            .token
            .iter()
            .all(|(origin, lsn)| has_responded(origin) || is_received(origin, lsn))
}

/// The positions that a session can have seen on a node before the members were queried.
///
/// The result is exact if the node itself responds. Otherwise the bound for each responding origin is its current
/// commit position. For the node's own commits, and those of other unresponsive origins, only what the responding
/// members have received can be seen again.
pub(crate) fn seen_at(home: NodeId, positions: &Positions) -> VersionVector {
    if let Some(Ok(position)) = positions.get(&home) {
        let mut seen = position.applied.clone();
        seen.advance(home, position.published);
        return seen;
    }
    let mut seen = VersionVector::new();
    for (node, answer) in positions {
        let published = answer.as_ref().map(|position| position.published);
        seen.advance(*node, published.unwrap_or_else(|_| received(*node, positions)));
    }
    seen
}

/// The highest position of an origin that a responding member has received.
fn received(origin: NodeId, positions: &Positions) -> Lsn {
    let answers = positions.values().filter_map(|answer| answer.as_ref().ok());
    answers.map(|position| position.received.get(origin)).max().unwrap_or_default()
}

/// Rounds a token to commit LSNs, because apply never reaches an LSN beyond the last commit. An LSN is unchanged if its
/// origin has not reached it, or if a lost commit may precede it.
pub(crate) fn in_commits(
    token: &VersionVector,
    positions: &Positions,
    view: &View,
) -> VersionVector {
    let commit = |(origin, lsn)| match last_commit(origin, lsn, positions, view) {
        Some(commit) => (origin, lsn.min(commit)),
        None => (origin, lsn),
    };
    token.iter().map(commit).collect()
}

/// A commit of the origin at or after the last commit before `lsn`, according to the origin, the members that have
/// received its WAL beyond `lsn`, or its last heartbeats.
fn last_commit(origin: NodeId, lsn: Lsn, positions: &Positions, view: &View) -> Option<Lsn> {
    if let Some(Ok(position)) = positions.get(&origin) {
        return (position.read >= lsn || lsn == ALL).then_some(position.published);
    }
    let answers = positions.values().filter_map(|answer| answer.as_ref().ok());
    let beyond = answers.filter(|position| position.received_ends.get(origin) >= lsn);
    let received = beyond.map(|position| position.received.get(origin)).min();
    received.or_else(|| {
        let facts = view.members.get(&origin)?.facts.as_ref()?;
        let read = facts.wal_lsn.0.saturating_sub(facts.unread_bytes);
        (read >= lsn.0).then_some(facts.published_lsn)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{GossipStatus, node, state, view};

    fn vector(entries: &[(u16, u64)]) -> VersionVector {
        entries.iter().map(|(origin, lsn)| (node(*origin), Lsn(*lsn))).collect()
    }

    fn at(read: u64, published: u64, others: &[(u16, u64)]) -> Result<Position, PollError> {
        let applied = vector(others);
        let (received, received_ends) = (applied.clone(), VersionVector::new());
        let (read, published) = (Lsn(read), Lsn(published));
        Ok(Position { read, published, applied, received, received_ends })
    }

    fn silent() -> Result<Position, PollError> {
        Err(PollError::NoResponse)
    }

    fn reported(answers: Vec<Result<Position, PollError>>) -> Positions {
        (1..).map(node).zip(answers).collect()
    }

    #[test]
    fn every_member_that_may_have_acknowledged_a_commit_must_respond() {
        let mut state = state(4, None);
        state.members.get_mut(&node(2)).unwrap().status = MemberStatus::Leaving;
        state.members.get_mut(&node(3)).unwrap().status = MemberStatus::Joining;
        state.members.get_mut(&node(4)).unwrap().status = MemberStatus::Removed;
        assert_eq!(writers(&state), [node(1), node(2)]);
        let both = reported(vec![at(12, 10, &[]), at(25, 20, &[])]);
        assert_eq!(everything(&writers(&state), &both).unwrap(), vector(&[(1, 10), (2, 20)]));
        // A joining node counts if it responds.
        for (joining, expected) in [(at(35, 30, &[]), 30), (silent(), 0)] {
            let three = reported(vec![at(12, 10, &[]), at(25, 20, &[]), joining]);
            assert_eq!(everything(&writers(&state), &three).unwrap().get(node(3)).0, expected);
        }
        let one = reported(vec![at(12, 10, &[]), silent()]);
        let lacking = everything(&writers(&state), &one).unwrap_err();
        assert_eq!(lacking, [(node(2), PollError::NoResponse)]);
        let lacking = everything(&writers(&state), &reported(vec![at(12, 10, &[])])).unwrap_err();
        assert_eq!(lacking[0].0, node(2));
    }

    #[test]
    fn a_responding_node_reports_its_own_visible_positions() {
        let positions =
            reported(vec![at(12, 10, &[(2, 5), (3, 6)]), at(22, 20, &[(1, 9)]), silent()]);
        assert_eq!(seen_at(node(1), &positions), vector(&[(1, 10), (2, 5), (3, 6)]));
    }

    #[test]
    fn visible_positions_of_an_unresponsive_node_are_bounded_by_its_peers() {
        let positions = reported(vec![
            silent(),
            at(22, 20, &[(1, 9), (3, 4)]),
            at(33, 30, &[(1, 11), (2, 15)]),
            silent(),
        ]);
        // For node 1, what node 3 has received; for node 4, nothing; for the others, all their commits.
        assert_eq!(seen_at(node(1), &positions), vector(&[(1, 11), (2, 20), (3, 30)]));
    }

    #[test]
    fn wal_after_the_last_commit_is_not_awaited() {
        for (lsn, read, published, expected) in [
            (100, 100, 80, 80),
            (100, 120, 90, 90),
            (100, 120, 110, 100),
            // The origin has not reached this LSN, which is from another incarnation or was forged.
            (100, 99, 80, 100),
        ] {
            let positions = reported(vec![at(read, published, &[])]);
            let found = in_commits(&vector(&[(1, lsn)]), &positions, &View::default());
            assert_eq!(found, vector(&[(1, expected)]), "{lsn} {read} {published}");
        }
    }

    #[test]
    fn the_last_commit_of_an_unresponsive_origin_is_derived_from_its_peers() {
        let received = |commit: u64, end: u64| {
            let (received, received_ends) = (vector(&[(1, commit)]), vector(&[(1, end)]));
            Ok(Position { received, received_ends, ..Position::default() })
        };
        let token = vector(&[(1, 100)]);
        for (answers, expected) in [
            // No member has received this far, so a commit may have been lost.
            (vec![silent(), silent()], 100),
            (vec![silent(), received(80, 99)], 100),
            (vec![silent(), received(80, 100)], 80),
            (vec![silent(), received(80, 99), received(90, 105)], 90),
            (vec![silent(), received(120, 130)], 100),
        ] {
            let found = in_commits(&token, &reported(answers), &View::default());
            assert_eq!(found, vector(&[(1, expected)]));
        }
        // For a write with an unknown LSN, only its origin can confirm that it has been received.
        let unknown = [(node(1), ALL)].into_iter().collect();
        let heard = reported(vec![at(12, 10, &[]), silent()]);
        assert_eq!(in_commits(&unknown, &heard, &View::default()), vector(&[(1, 10)]));
        let unheard = reported(vec![silent(), received(80, 1_000)]);
        assert_eq!(in_commits(&unknown, &unheard, &View::default()), unknown);
        let mut view = view(&[GossipStatus::Down]);
        for (wal, unread, expected) in [(100, 0, 70), (120, 20, 70), (120, 21, 100)] {
            let facts = view.members.get_mut(&node(1)).unwrap().facts.as_mut().unwrap();
            (facts.wal_lsn, facts.unread_bytes, facts.published_lsn) = (Lsn(wal), unread, Lsn(70));
            let found = in_commits(&token, &reported(vec![silent()]), &view);
            assert_eq!(found, vector(&[(1, expected)]), "{wal} {unread}");
        }
    }

    /// A snapshot of a cluster: each node's commits, and how much of them each other node has received and applied.
    #[derive(Clone, Debug)]
    struct World {
        committed: Vec<u64>,
        /// By node and origin, in percent of what was committed: applied, and received (no less).
        shares: Vec<Vec<(u64, u64)>>,
        silent: Vec<bool>,
    }

    const NODES: usize = 4;

    impl World {
        fn applied(&self, node: usize, origin: usize) -> u64 {
            let (applied, _) = self.shares[node][origin];
            if node == origin {
                self.committed[origin]
            } else {
                self.committed[origin] * applied / 100
            }
        }

        fn received(&self, node: usize, origin: usize) -> u64 {
            let (applied, received) = self.shares[node][origin];
            let share = applied.max(received);
            if node == origin {
                self.committed[origin]
            } else {
                self.committed[origin] * share / 100
            }
        }

        fn reported(&self) -> Positions {
            let vector = |of: &dyn Fn(usize) -> u64| -> VersionVector {
                (0..NODES).map(|o| (node(o as u16 + 1), Lsn(of(o)))).collect()
            };
            let answer = |n: usize| match self.silent[n] {
                true => silent(),
                false => Ok(Position {
                    read: Lsn(self.committed[n] + 3),
                    published: Lsn(self.committed[n]),
                    applied: vector(&|o| if o == n { 0 } else { self.applied(n, o) }),
                    received: vector(&|o| self.received(n, o)),
                    received_ends: VersionVector::new(),
                }),
            };
            reported((0..NODES).map(answer).collect())
        }
    }

    fn worlds() -> impl Strategy<Value = World> {
        let share = (0_u64..=100, 0_u64..=100);
        (
            prop::collection::vec(0_u64..1_000, NODES),
            prop::collection::vec(prop::collection::vec(share, NODES), NODES),
            prop::collection::vec(any::<bool>(), NODES),
        )
            .prop_map(|(committed, shares, silent)| World { committed, shares, silent })
    }

    proptest! {
        /// The required positions include everything applied on the old node, except what no responding member has.
        #[test]
        fn a_moved_session_sees_all_available_commits_that_it_saw_before(world in worlds(), home in 0..NODES) {
            let positions = world.reported();
            let seen = seen_at(node(home as u16 + 1), &positions);
            for origin in 0..NODES {
                let shown = world.applied(home, origin);
                let there = (0..NODES).filter(|n| !world.silent[*n]);
                let known = there.map(|n| world.received(n, origin)).max().unwrap_or(0);
                let wanted = seen.get(node(origin as u16 + 1)).0;
                prop_assert!(wanted >= shown.min(known), "origin {origin}: {wanted} {shown} {known}");
                // The required positions never exceed what a responding member can relay, so the wait can end.
                let reachable = if world.silent[home] { known } else { known.max(shown) };
                prop_assert!(wanted <= reachable, "origin {origin}: {wanted} {reachable}");
            }
        }

        /// A node that has applied a rounded token has all commits up to the token, and every node that catches up
        /// reaches it.
        #[test]
        fn a_token_rounded_to_commits_is_sufficient_and_reachable(
            commits in prop::collection::btree_set(1_u64..100, 0..8),
            lsn in 0_u64..120,
            applied in 0_usize..9,
        ) {
            let commits: Vec<u64> = commits.into_iter().collect();
            let published = commits.last().copied().unwrap_or(0);
            let read = published + 10;
            let positions = reported(vec![at(read, published, &[])]);
            let token = vector(&[(1, lsn)]);
            let wanted = in_commits(&token, &positions, &View::default()).get(node(1)).0;
            let shown = commits.iter().take(applied).next_back().copied().unwrap_or(0);
            if shown >= wanted {
                prop_assert!(commits.iter().all(|commit| *commit > lsn || *commit <= shown));
            }
            prop_assert_eq!(published >= wanted, lsn <= read);
        }
    }

    #[test]
    fn an_origin_is_awaited_only_for_commits_that_no_response_covers() {
        let [near, distant] = [1, 3].map(node);
        let received_ends = VersionVector::from_iter([(distant, Lsn(50))]);
        let positions =
            Positions::from([(near, Ok(Position { received_ends, ..Position::default() }))]);
        for (consistency, home, lsn, expected) in [
            (Consistency::Session, near, Lsn(50), true),
            (Consistency::Session, near, Lsn(51), false),
            (Consistency::Session, near, ALL, false),
            (Consistency::Session, distant, Lsn(50), false),
            (Consistency::Global, near, Lsn(50), false),
        ] {
            let token = VersionVector::from_iter([(near, ALL), (distant, lsn)]);
            let reading =
                ReadState { consistency, home: Some(home), token, ..ReadState::default() };
            assert_eq!(are_sufficient(&reading, &positions), expected, "{reading:?}");
        }
    }
}
