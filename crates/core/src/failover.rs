//! Decides whether to replace the primary, and selects its successor.
//!
//! Every node accepts writes, so a failover transfers the *ownership* of the write endpoint and does not promote a
//! server. A wrong decision adds brief latency but never loses data: it takes effect only through
//! [`Command::SetPrimary`](crate::state::Command::SetPrimary), which is rejected if its epoch is stale.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::database::DatabaseId;
use crate::disk::{self, SyncTimes};
use crate::ids::NodeId;
use crate::state::ClusterState;
use crate::version::VersionVector;

/// A node's priority counts only while its replication lag is below this.
const BACKLOG_MAX_MS: u64 = 2_000;
/// How long failover waits for a stalled disk to recover if the successor's disk has been slow too.
const STALL_WAIT_MS: u64 = 30_000;

/// The failover thresholds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// How long a primary may be unable to serve, without being known to be down, before it is replaced, in
    /// milliseconds.
    pub unready_ms: u64,
    /// The minimum time between two changes of the primary, in milliseconds, unless the primary is down or cut off.
    pub cooldown_ms: u64,
    /// How long to wait for a failed primary to return if no successor could serve any database, in milliseconds.
    pub incomplete_wait_ms: u64,
    /// The replication lag above which a takeover would be slow, in milliseconds.
    pub catch_up_ms: u64,
    /// The median sync time above which a disk can be slow, in milliseconds; 0 disables the comparison.
    pub slow_disk_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            unready_ms: 500,
            cooldown_ms: 5_000,
            incomplete_wait_ms: 30_000,
            catch_up_ms: 5_000,
            slow_disk_ms: disk::FAST_MS,
        }
    }
}

/// The state of an agent according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agent {
    /// The agent responds.
    Alive,
    /// The agent is not responding, but may still refute the suspicion.
    Suspect,
    /// The agent did not refute the suspicion in time, or has left.
    Down,
}

/// The known state of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    /// Whether a majority of the members has recently received a heartbeat from the node.
    pub reachable: bool,
    /// The state of its agent according to gossip.
    pub agent: Agent,
    /// Whether the node's PostgreSQL server accepts sessions, and its clock was not set back.
    pub takes_writes: bool,
    /// Whether the node's own agent has detected a server or disk failure.
    pub has_failed: bool,
    /// Whether one of its disks is nearly full.
    pub short_of_space: bool,
    /// The node's greatest replication lag in any database.
    pub lag_ms: u64,
    /// The sync times of its disks; `None` after an I/O error, or if the cluster may include older agents.
    pub disk: Option<SyncTimes>,
    /// When any of the first three fields last changed, on the clock of [`Facts::now_ms`].
    pub since_ms: u64,
    /// The positions that the node has durably applied.
    pub applied: VersionVector,
}

/// The inputs of a failover decision.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// The cluster state.
    pub state: &'a ClusterState,
    /// The state of each node. A node without an entry counts as down.
    pub nodes: &'a BTreeMap<NodeId, NodeFacts>,
    /// When the primary last changed, in milliseconds on the clock of `now_ms`; `None` if before that clock started.
    pub changed_ms: Option<u64>,
    /// The time of the decision, in milliseconds on any monotonic clock.
    pub now_ms: u64,
}

/// The decision about the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Keep the current primary.
    Keep,
    /// Propose this node as the new primary, in the epoch of the examined state.
    Appoint(NodeId),
    /// A new primary is needed, but no node is eligible.
    NobodyEligible,
}

/// Orders successors whose data is equally sound. The lowest rank is the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    is_lagging: bool,
    is_slow: bool,
    /// `None` if the node has a backlog.
    priority: Reverse<Option<u8>>,
}

/// Decides whether the primary is kept and, if not, which ready node has the most transactions of unavailable origins.
pub fn decide(facts: &Facts<'_>, config: &Config) -> Decision {
    if facts.state.paused && facts.state.primary.is_some() {
        return Decision::Keep;
    }
    let must = must_replace(facts, config);
    let is_blocked = facts.state.primary.is_some_and(|primary| facts.state.gaps.blocks(primary));
    if !must && !is_blocked && !should_give_way(facts, config) {
        return Decision::Keep;
    }
    let mut eligible: Vec<NodeId> = facts
        .state
        .active_nodes()
        .filter(|node| {
            facts.nodes.get(node).is_some_and(can_serve) && !facts.state.is_fenced(*node)
        })
        .collect();
    let is_complete = |node: &NodeId| facts.state.gaps.is_complete(*node);
    if eligible.iter().any(is_complete) {
        eligible.retain(is_complete);
    } else if !must {
        return Decision::Keep;
    } else {
        let served = |node: &NodeId| complete_databases(facts.state, *node);
        let most = eligible.iter().map(served).max().unwrap_or(0);
        if most == 0 && !is_blocked && awaits_primary(facts, config) {
            return Decision::NobodyEligible;
        }
        eligible.retain(|node| served(node) == most);
        let serves_main = |node: &NodeId| facts.state.gaps.get(*node, DatabaseId::MAIN).is_none();
        if eligible.iter().any(serves_main) {
            eligible.retain(serves_main);
        }
    }
    // Soundness outranks a drain: a drained primary may cost another failover, but a suspect one serves wrong rows.
    let is_sound = |node: &NodeId| facts.state.is_sound(*node);
    if eligible.iter().any(is_sound) {
        eligible.retain(is_sound);
    } else if !must && !is_blocked {
        return Decision::Keep;
    }
    let is_wanted = |node: &NodeId| !is_last_resort(facts, *node);
    if eligible.iter().any(is_wanted) {
        eligible.retain(is_wanted);
    } else if !must && !is_blocked {
        // No other node is a better choice.
        return Decision::Keep;
    }
    let rank_of = |node: &NodeId| {
        let rank = rank(facts, config, *node);
        // Without atomic failover, the new primary may start before it has caught up.
        if facts.state.terms.has_open() { rank } else { Rank { priority: Reverse(None), ..rank } }
    };
    if let Some(primary) = facts.state.primary.filter(|_| !eligible.is_empty()) {
        eligible.retain(|node| !shares_stall(facts, primary, *node));
        if eligible.is_empty() {
            return Decision::Keep;
        }
    }
    let best = eligible.iter().map(rank_of).min();
    eligible.retain(|node| Some(rank_of(node)) == best);
    most_advanced(facts, &eligible).map_or(Decision::NobodyEligible, Decision::Appoint)
}

/// Whether a node is among those that would be [ranked](rank) if the primary failed now.
pub fn is_candidate(facts: &Facts<'_>, node: NodeId) -> bool {
    let state = facts.state;
    let eligible = state.active_nodes().filter_map(|node| {
        let seen = facts.nodes.get(&node).filter(|seen| can_serve(seen))?;
        Some((node, seen.short_of_space))
    });
    candidates(state, eligible).contains(&node)
}

/// The nodes that would be [ranked](rank) if the primary failed now. Takes the working nodes, and whether each is
/// short of disk space.
pub fn candidates(
    state: &ClusterState,
    working: impl Iterator<Item = (NodeId, bool)>,
) -> Vec<NodeId> {
    let fitness = |&(node, short_of_space): &(NodeId, bool)| {
        let is_wanted = !short_of_space && !is_drained_or_corrupt(state, node);
        (state.gaps.is_complete(node), state.is_sound(node), is_wanted)
    };
    let eligible: Vec<_> = working
        .filter(|(node, _)| state.primary != Some(*node) && !state.is_fenced(*node))
        .collect();
    let best = eligible.iter().map(fitness).max();
    eligible.into_iter().filter(|node| Some(fitness(node)) == best).map(|(node, _)| node).collect()
}

/// The rank of a node as a successor.
pub fn rank(facts: &Facts<'_>, config: &Config, node: NodeId) -> Rank {
    let lag_ms = facts.nodes.get(&node).map_or(u64::MAX, |node| node.lag_ms);
    Rank {
        is_lagging: lag_ms > config.catch_up_ms,
        is_slow: faster_nodes(facts, config, node) > 0,
        priority: Reverse((lag_ms < BACKLOG_MAX_MS).then(|| facts.state.priority(node))),
    }
}

/// Whether a node's disk is slow in comparison with those of a working majority.
pub fn has_slow_disk(facts: &Facts<'_>, config: &Config, node: NodeId) -> bool {
    faster_nodes(facts, config, node) > facts.state.active_nodes().count() / 2
}

/// A shard owner that has failed, by the same criteria as a primary. `None` while failover is paused; writes then wait
/// for the owner.
pub fn failed_owner(facts: &Facts<'_>, config: &Config) -> Option<NodeId> {
    facts.state.all_owners().into_iter().find(|owner| {
        !facts.state.paused
            && has_failed(facts, config, *owner)
            && !facts.state.primary.is_some_and(|primary| shares_stall(facts, *owner, primary))
    })
}

/// Whether a node has no known problem that would make it a worse primary.
pub(crate) fn is_healthy(facts: &Facts<'_>, config: &Config, node: NodeId) -> bool {
    facts.nodes.get(&node).is_some_and(|node| can_serve(node) && node.lag_ms < BACKLOG_MAX_MS)
        && facts.state.is_sound(node)
        && !is_last_resort(facts, node)
        && faster_nodes(facts, config, node) == 0
}

/// The number of working nodes in comparison with which the disk of `node` is slow.
fn faster_nodes(facts: &Facts<'_>, config: &Config, node: NodeId) -> usize {
    let Some(own) = facts.nodes.get(&node).and_then(|node| node.disk) else { return 0 };
    let others =
        facts.nodes.values().filter(|other| can_serve(other)).filter_map(|other| other.disk);
    others.filter(|other| own.is_slower_than(*other, config.slow_disk_ms)).count()
}

/// Whether the disk of a reachable node is stalled, and the same cause may have affected its successor. A stall can
/// also make the server appear to have failed.
fn shares_stall(facts: &Facts<'_>, node: NodeId, successor: NodeId) -> bool {
    let disk = |node: NodeId| facts.nodes.get(&node).filter(|node| node.reachable)?.disk;
    disk(node).zip(disk(successor)).is_some_and(|(own, other)| {
        (1..STALL_WAIT_MS).contains(&own.stalled_ms) && !other.is_responsive(own.stalled_ms)
    })
}

/// The number of databases in which a node has no gap, including the main database.
fn complete_databases(state: &ClusterState, node: NodeId) -> usize {
    (1 + state.databases.existing.len()).saturating_sub(state.gaps.of(node).count())
}

/// Whether the failed primary may still return before an incomplete node replaces it.
fn awaits_primary(facts: &Facts<'_>, config: &Config) -> bool {
    facts.state.primary.is_some_and(|primary| {
        let since_ms = facts.nodes.get(&primary).map_or(0, |node| node.since_ms);
        facts.now_ms.saturating_sub(since_ms) < config.incomplete_wait_ms
    })
}

pub(crate) fn can_serve(node: &NodeFacts) -> bool {
    node.reachable && node.agent == Agent::Alive && node.takes_writes && !node.has_failed
}

/// Whether a node is drained or corrupt, or its disk is nearly full.
fn is_last_resort(facts: &Facts<'_>, node: NodeId) -> bool {
    is_drained_or_corrupt(facts.state, node)
        || facts.nodes.get(&node).is_some_and(|node| node.short_of_space)
}

fn is_drained_or_corrupt(state: &ClusterState, node: NodeId) -> bool {
    state.maintenance.contains_key(&node) || state.suspects.is_corrupt(node)
}

/// Whether the primary is working but should be replaced by a better node.
fn should_give_way(facts: &Facts<'_>, config: &Config) -> bool {
    let cooling = facts
        .changed_ms
        .is_some_and(|changed| facts.now_ms.saturating_sub(changed) < config.cooldown_ms);
    !cooling && facts.state.primary.is_some_and(|primary| is_last_resort(facts, primary))
}

fn must_replace(facts: &Facts<'_>, config: &Config) -> bool {
    let primary = facts.state.primary.filter(|&node| facts.state.active(node).is_some());
    primary.is_none_or(|primary| has_failed(facts, config, primary))
}

fn has_failed(facts: &Facts<'_>, config: &Config, node: NodeId) -> bool {
    let Some(node) = facts.nodes.get(&node).filter(|node| !node.has_failed) else { return true };
    let since = |then_ms: u64| facts.now_ms.saturating_sub(then_ms);
    let cooling = facts.changed_ms.is_some_and(|changed| since(changed) < config.cooldown_ms);
    match (node.agent, node.reachable, node.takes_writes) {
        (Agent::Down, _, _) => true,
        // A suspicion of a node that a majority reaches and whose server responds is soon refuted or becomes `Down`.
        (Agent::Alive | Agent::Suspect, true, true) => false,
        // Two independent sources: the failure detector and the reachability matrix.
        (Agent::Suspect, false, _) if !cooling => true,
        // Without a majority the primary has no lease, so no client could write until the cooldown ends.
        (Agent::Alive | Agent::Suspect, false, _) => since(node.since_ms) >= config.unready_ms,
        (Agent::Alive | Agent::Suspect, true, false) => {
            !cooling && since(node.since_ms) >= config.unready_ms
        }
    }
}

/// The node that has applied the most from the unavailable origins; available origins can still send their own
/// transactions. Nodes are ranked by the old primary's transactions, then by the nodes they cover, then by the lowest
/// ID. (A node that covers another ranks at least as high by the first two criteria, so the covered node is never
/// preferred by them.)
fn most_advanced(facts: &Facts<'_>, eligible: &[NodeId]) -> Option<NodeId> {
    let lost = |node: NodeId| -> VersionVector {
        let applied = facts.nodes.get(&node).map(|node| node.applied.clone()).unwrap_or_default();
        applied.iter().filter(|(origin, _)| !eligible.contains(origin)).collect()
    };
    let known: Vec<(NodeId, VersionVector)> =
        eligible.iter().map(|&node| (node, lost(node))).collect();
    known
        .iter()
        .max_by_key(|(node, applied)| {
            let of_the_old_primary = facts.state.primary.map(|primary| applied.get(primary));
            let covered = known.iter().filter(|(_, other)| applied.covers(other)).count();
            (of_the_old_primary, covered, Reverse(*node))
        })
        .map(|&(node, _)| node)
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ids::{Epoch, Incarnation};
    use crate::lsn::Lsn;
    use crate::state::{Addresses, Command, Maintenance, Outcome};

    pub(crate) fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn vector(entries: &[(u16, u64)]) -> VersionVector {
        entries.iter().map(|&(number, lsn)| (node(number), Lsn(lsn))).collect()
    }

    /// Three members; the primary, if any, in epoch 1.
    pub(crate) fn cluster(primary: Option<u16>) -> ClusterState {
        let mut state = ClusterState::default();
        for number in 1..=3 {
            let register = Command::RegisterMember {
                node: node(number),
                uuid: number.to_string(),
                incarnation: Incarnation::FIRST,
                addresses: Addresses::default(),
                system_identifier: String::new(),
                postgres_version: 0,
            };
            assert_eq!(state.apply(&register), Outcome::Applied);
        }
        if let Some(primary) = primary {
            let set = Command::SetPrimary { node: node(primary), expected: Epoch(0) };
            assert_eq!(state.apply(&set), Outcome::Applied);
        }
        state
    }

    fn well(applied: &[(u16, u64)]) -> NodeFacts {
        NodeFacts {
            reachable: true,
            agent: Agent::Alive,
            takes_writes: true,
            has_failed: false,
            short_of_space: false,
            lag_ms: 0,
            disk: None,
            since_ms: 0,
            applied: vector(applied),
        }
    }

    pub(crate) fn all_well() -> BTreeMap<NodeId, NodeFacts> {
        (1..=3).map(|number| (node(number), well(&[]))).collect()
    }

    fn at(
        now_ms: u64,
        state: &ClusterState,
        nodes: &BTreeMap<NodeId, NodeFacts>,
        changed_ms: Option<u64>,
    ) -> Decision {
        let config = Config { unready_ms: 1_000, ..Config::default() };
        decide(&Facts { state, nodes, changed_ms, now_ms }, &config)
    }

    #[test]
    fn a_last_resort_is_a_candidate_only_without_a_better_successor() {
        let (state, mut nodes) = (cluster(Some(1)), all_well());
        let candidates = |nodes: &BTreeMap<NodeId, NodeFacts>| {
            let facts = Facts { state: &state, nodes, changed_ms: None, now_ms: 0 };
            [1, 2, 3].map(|number| is_candidate(&facts, node(number)))
        };
        assert_eq!(candidates(&nodes), [false, true, true]);
        nodes.get_mut(&node(2)).unwrap().short_of_space = true;
        assert_eq!(candidates(&nodes), [false, false, true]);
        nodes.get_mut(&node(3)).unwrap().reachable = false;
        assert_eq!(candidates(&nodes), [false, true, false]);
    }

    #[test]
    fn a_new_cluster_appoints_its_lowest_ready_node() {
        let mut nodes = all_well();
        let state = cluster(None);
        assert_eq!(at(0, &state, &nodes, None), Decision::Appoint(node(1)));
        nodes.get_mut(&node(1)).unwrap().takes_writes = false;
        assert_eq!(at(0, &state, &nodes, None), Decision::Appoint(node(2)));
        assert_eq!(at(0, &state, &BTreeMap::new(), None), Decision::NobodyEligible);
    }

    #[test]
    fn a_primary_without_a_majority_is_replaced_during_the_cooldown() {
        let (state, mut nodes) = (cluster(Some(2)), all_well());
        let primary = nodes.get_mut(&node(2)).unwrap();
        (primary.reachable, primary.since_ms) = (false, 9_000);
        assert_eq!(at(9_100, &state, &nodes, Some(8_900)), Decision::Keep);
        assert_eq!(at(12_000, &state, &nodes, Some(8_900)), Decision::Appoint(node(1)));
    }

    #[test]
    fn a_healthy_or_merely_suspected_primary_is_kept() {
        let mut nodes = all_well();
        let state = cluster(Some(2));
        assert_eq!(at(9_000, &state, &nodes, None), Decision::Keep);
        nodes.get_mut(&node(2)).unwrap().agent = Agent::Suspect;
        assert_eq!(at(9_000, &state, &nodes, None), Decision::Keep);
        nodes.get_mut(&node(2)).unwrap().reachable = false;
        assert_eq!(at(9_000, &state, &nodes, None), Decision::Appoint(node(1)));
    }

    #[test]
    fn an_unready_primary_has_a_grace_period_and_a_down_primary_does_not() {
        let mut nodes = all_well();
        let state = cluster(Some(1));
        nodes.get_mut(&node(1)).unwrap().takes_writes = false;
        assert_eq!(at(999, &state, &nodes, None), Decision::Keep);
        assert_eq!(at(1_000, &state, &nodes, None), Decision::Appoint(node(2)));
        assert_eq!(at(4_999, &state, &nodes, Some(0)), Decision::Keep);
        assert_eq!(at(5_000, &state, &nodes, Some(0)), Decision::Appoint(node(2)));
        nodes.get_mut(&node(1)).unwrap().agent = Agent::Down;
        assert_eq!(at(1, &state, &nodes, Some(0)), Decision::Appoint(node(2)));
        nodes.remove(&node(1));
        assert_eq!(at(1, &state, &nodes, Some(0)), Decision::Appoint(node(2)));
    }

    #[test]
    fn a_primary_low_on_disk_space_is_replaced_by_a_node_with_space() {
        let state = cluster(Some(1));
        let mut nodes = all_well();
        for short in [1, 2] {
            nodes.get_mut(&node(short)).unwrap().short_of_space = true;
        }
        assert_eq!(at(9_000, &state, &nodes, None), Decision::Appoint(node(3)));
        assert_eq!(at(9_000, &state, &nodes, Some(8_000)), Decision::Keep);
        nodes.get_mut(&node(3)).unwrap().short_of_space = true;
        assert_eq!(at(9_000, &state, &nodes, None), Decision::Keep);
        // A primary that is low on space is better than no primary.
        assert_eq!(at(9_000, &cluster(None), &nodes, None), Decision::Appoint(node(1)));
    }

    #[test]
    fn failover_avoids_drained_nodes_excludes_fenced_nodes_and_can_be_paused() {
        let (mut state, mut nodes) = (cluster(Some(1)), all_well());
        nodes.get_mut(&node(1)).unwrap().has_failed = true;
        assert_eq!(at(1, &state, &nodes, Some(0)), Decision::Appoint(node(2)));
        for (number, maintenance, expected) in [
            (2, Maintenance::Drained, Decision::Appoint(node(3))),
            (3, Maintenance::Fenced, Decision::Appoint(node(2))),
            (2, Maintenance::Fenced, Decision::NobodyEligible),
        ] {
            state.apply(&Command::SetMaintenance {
                node: node(number),
                maintenance: Some(maintenance),
            });
            assert_eq!(at(1, &state, &nodes, None), expected);
        }
        state.apply(&Command::Pause { paused: true });
        assert_eq!(at(1, &state, &nodes, None), Decision::Keep);
    }

    #[test]
    fn the_most_advanced_survivor_becomes_the_primary() {
        let state = cluster(Some(1));
        let mut nodes = all_well();
        nodes.insert(node(1), NodeFacts { agent: Agent::Down, ..well(&[]) });
        nodes.insert(node(2), well(&[(1, 10), (2, 900)]));
        nodes.insert(node(3), well(&[(1, 11), (2, 5)]));
        assert_eq!(at(0, &state, &nodes, None), Decision::Appoint(node(3)));
        nodes.insert(node(2), well(&[(1, 11), (2, 900)]));
        assert_eq!(at(0, &state, &nodes, None), Decision::Appoint(node(2)));
    }

    fn report_gap(state: &mut ClusterState, number: u16, is_serving: bool) {
        let gap = Some(crate::gap::Gap { cause: String::new(), is_serving });
        state.apply(&Command::SetGap { node: node(number), database: Default::default(), gap });
    }

    #[test]
    fn an_incomplete_node_takes_over_last_and_after_a_wait() {
        let (mut state, mut nodes) = (cluster(Some(1)), all_well());
        nodes.get_mut(&node(1)).unwrap().has_failed = true;
        nodes.insert(node(2), well(&[(1, 10)]));
        nodes.get_mut(&node(3)).unwrap().short_of_space = true;
        report_gap(&mut state, 2, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(3)));
        report_gap(&mut state, 3, false);
        assert_eq!(at(29_999, &state, &nodes, None), Decision::NobodyEligible);
        assert_eq!(at(30_000, &state, &nodes, None), Decision::Appoint(node(2)));
    }

    #[test]
    fn one_database_does_not_delay_the_failover_of_another() {
        let (mut state, mut nodes) = (cluster(Some(1)), all_well());
        let database = DatabaseId(7);
        state.databases.existing.insert(database, crate::database::Database::default());
        nodes.get_mut(&node(1)).unwrap().has_failed = true;
        nodes.get_mut(&node(2)).unwrap().lag_ms = 9_000;
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(3)));
        for number in [2, 3] {
            let gap = Some(crate::gap::Gap { cause: String::new(), is_serving: false });
            state.apply(&Command::SetGap { node: node(number), database, gap });
        }
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(3)));
        report_gap(&mut state, 3, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(2)));
        let mut tied = state.clone();
        tied.apply(&Command::SetGap { node: node(3), database, gap: None });
        assert_eq!(at(1, &tied, &nodes, None), Decision::Appoint(node(2)));
        report_gap(&mut state, 2, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::NobodyEligible);
    }

    #[test]
    fn a_gap_ends_a_takeover_but_does_not_depose_a_serving_primary() {
        let (mut state, nodes) = (cluster(Some(1)), all_well());
        report_gap(&mut state, 1, true);
        report_gap(&mut state, 1, false);
        assert_eq!(at(9_000, &state, &nodes, None), Decision::Keep);
        state.apply(&Command::SetPrimary { node: node(2), expected: state.epoch });
        assert!(state.gaps.blocks(node(1)));
        report_gap(&mut state, 2, false);
        assert_eq!(at(1, &state, &nodes, Some(0)), Decision::Appoint(node(3)));
        report_gap(&mut state, 3, false);
        assert_eq!(at(90_000, &state, &nodes, None), Decision::Keep);
    }

    fn report_suspicion(state: &mut ClusterState, number: u16, is_corrupt: bool) {
        let suspicion = Some(crate::suspect::Suspicion { cause: String::new(), is_corrupt });
        let database = DatabaseId::MAIN;
        state.apply(&Command::SetSuspicion { node: node(number), database, suspicion });
    }

    #[test]
    fn a_suspect_node_ranks_between_sound_and_incomplete_nodes_and_causes_no_wait() {
        let (mut state, mut nodes) = (cluster(Some(1)), all_well());
        nodes.get_mut(&node(1)).unwrap().has_failed = true;
        report_suspicion(&mut state, 2, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(3)));
        report_suspicion(&mut state, 3, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(2)));
        report_gap(&mut state, 2, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(3)));
    }

    #[test]
    fn a_suspect_primary_yields_only_if_it_is_corrupt_and_another_node_is_sound() {
        let (mut state, nodes) = (cluster(Some(1)), all_well());
        report_suspicion(&mut state, 1, false);
        report_suspicion(&mut state, 2, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Keep);
        report_suspicion(&mut state, 1, true);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(3)));
        report_suspicion(&mut state, 3, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Keep);
    }

    #[test]
    fn a_drained_sound_node_is_preferred_to_a_suspect_node_and_stays_the_primary() {
        let (mut state, mut nodes) = (cluster(Some(1)), all_well());
        nodes.remove(&node(1));
        report_suspicion(&mut state, 2, false);
        state.maintenance.insert(node(3), Maintenance::Drained);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(3)));
        state.apply(&Command::SetPrimary { node: node(3), expected: state.epoch });
        assert_eq!(at(90_000, &state, &nodes, None), Decision::Keep);
    }

    pub(crate) fn set_disks(nodes: &mut BTreeMap<NodeId, NodeFacts>, sync_ms: [u64; 3]) {
        for (facts, ms) in nodes.values_mut().zip(sync_ms) {
            facts.disk = Some(SyncTimes { median_ms: ms, longest_ms: ms, stalled_ms: 0 });
        }
    }

    pub(crate) fn set_priority(state: &mut ClusterState, number: u16, priority: u8) {
        let labels = crate::zone::Labels { zone: None, priority };
        state.apply(&Command::SetLabels { node: node(number), labels });
    }

    #[test]
    fn priority_ranks_only_current_fast_and_complete_nodes_under_atomic_failover() {
        let (mut state, mut nodes) = (cluster(Some(1)), all_well());
        nodes.get_mut(&node(1)).unwrap().has_failed = true;
        nodes.insert(node(2), well(&[(1, 10)]));
        set_priority(&mut state, 2, 0);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(2)));
        let (ends, databases) = (BTreeMap::new(), BTreeMap::new());
        state.apply(&Command::BeginTerm { node: node(1), epoch: state.epoch, ends, databases });
        for (lag_ms, sync_ms, expected) in [(2_000, 1, 2), (0, 900, 2), (1_999, 200, 3)] {
            nodes.get_mut(&node(3)).unwrap().lag_ms = lag_ms;
            set_disks(&mut nodes, [1, 1, sync_ms]);
            assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(expected)));
        }
        report_gap(&mut state, 3, false);
        assert_eq!(at(1, &state, &nodes, None), Decision::Appoint(node(2)));
    }

    #[test]
    fn a_stalled_primary_is_replaced_only_by_a_responsive_node_or_after_a_wait() {
        let (state, mut nodes) = (cluster(Some(1)), all_well());
        for (stalled_ms, sync_ms, expected) in [
            (Some(3_000), [0, 2_000, 2_000], Decision::Keep),
            (Some(11_000), [0, 10_000, 10_000], Decision::Keep),
            (Some(3_000), [0, 900, 200], Decision::Appoint(node(3))),
            (Some(30_000), [0, 9_000, 9_000], Decision::Appoint(node(2))),
            // An I/O error.
            (None, [0, 2_000, 2_000], Decision::Appoint(node(2))),
        ] {
            set_disks(&mut nodes, sync_ms);
            let disk =
                stalled_ms.map(|ms| SyncTimes { median_ms: 1, longest_ms: ms, stalled_ms: ms });
            nodes.insert(node(1), NodeFacts { has_failed: true, disk, ..well(&[]) });
            assert_eq!(at(1, &state, &nodes, None), expected);
        }
    }

    #[test]
    fn a_removed_primary_is_replaced_and_never_appointed() {
        let mut state = cluster(Some(1));
        state.apply(&Command::RemoveMember { node: node(1) });
        assert_eq!(at(0, &state, &all_well(), Some(0)), Decision::Appoint(node(2)));
    }
}
