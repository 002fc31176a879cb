//! Which nodes store the shards of partially stored tables, and the steps by which that changes.
//!
//! All tables aim at the same target and take each step together, so rows that a foreign key connects stay together.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Shard, ShardSet};
use crate::ids::{Incarnation, NodeId};
use crate::zone::Zones;

/// Shards by node.
pub type Assignment = BTreeMap<NodeId, ShardSet>;
/// The active members.
pub type Members = BTreeMap<NodeId, Incarnation>;

/// One node's replica of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The node's incarnation, which is recorded because a reseeded node has different rows.
    pub incarnation: Incarnation,
    /// The shards that the node should store.
    pub target: ShardSet,
    /// The shards of which the node has all rows.
    pub stored: ShardSet,
    /// The shards of which the node may have rows.
    pub present: ShardSet,
}

/// The placement of one table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// `None` if the table is returning to all nodes.
    pub replicas: Option<u16>,
    /// Identifies the table's current target.
    pub version: i64,
    /// Empty while every node stores every shard.
    pub nodes: BTreeMap<NodeId, Replica>,
}

/// The placements of a database, by qualified table name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placements(pub BTreeMap<String, Placement>);

/// The phase that must complete before the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The new replicas receive their rows.
    Copying,
    /// Ownership and open transactions leave the former replicas.
    Switching,
    /// The former replicas delete their rows.
    Cleaning,
    /// No phase is pending.
    Complete,
}

impl Placement {
    fn replica(&self, node: NodeId, incarnation: Incarnation) -> Replica {
        let stored = if self.nodes.is_empty() { ShardSet::ALL } else { ShardSet::default() };
        let known = self.nodes.get(&node).filter(|known| known.incarnation == incarnation);
        known.copied().unwrap_or(Replica {
            incarnation,
            target: stored,
            stored,
            present: ShardSet::ALL,
        })
    }
}

impl Placements {
    /// The phase of the table that is furthest behind.
    pub fn phase(&self) -> Phase {
        let any = |holds: fn(&Replica) -> bool| {
            self.0.values().flat_map(|table| table.nodes.values()).any(holds)
        };
        if any(|replica| !replica.target.without(replica.stored).is_empty()) {
            Phase::Copying
        } else if any(|replica| replica.stored != replica.target) {
            Phase::Switching
        } else if any(|replica| replica.present != replica.stored) {
            Phase::Cleaning
        } else {
            Phase::Complete
        }
    }

    /// The shards that a node stores of all tables.
    pub fn stored(&self, node: NodeId, incarnation: Incarnation) -> ShardSet {
        self.0
            .values()
            .map(|table| table.replica(node, incarnation).stored)
            .fold(ShardSet::ALL, ShardSet::within)
    }

    /// The shards that a node should store of all tables.
    pub fn target(&self, node: NodeId, incarnation: Incarnation) -> ShardSet {
        self.0
            .values()
            .map(|table| table.replica(node, incarnation).target)
            .fold(ShardSet::ALL, ShardSet::within)
    }

    /// The shards for which new transactions may rely on a node.
    pub fn usable(&self, node: NodeId, incarnation: Incarnation) -> ShardSet {
        match self.phase() {
            Phase::Copying => self.stored(node, incarnation),
            Phase::Switching | Phase::Cleaning | Phase::Complete => self.target(node, incarnation),
        }
    }

    /// The shards that none of these members stores.
    pub fn missing(&self, members: &Members) -> ShardSet {
        members
            .iter()
            .map(|(node, incarnation)| self.stored(*node, *incarnation))
            .fold(ShardSet::ALL, ShardSet::without)
    }

    /// The placements with a target for these members, of which the `lost` ones get nothing. Changed tables are
    /// numbered from `version`. Nothing changes while a shard has no copy on the other members.
    pub fn retargeted(
        &self,
        members: &Members,
        zones: &Zones,
        lost: &BTreeSet<NodeId>,
        version: i64,
    ) -> Self {
        let (mut usable, mut next) = (members.clone(), self.clone());
        usable.retain(|node, _| !lost.contains(node));
        if !self.missing(&usable).is_empty() {
            return next;
        }
        let is_new = self.0.values().all(|table| table.nodes.is_empty());
        let current = usable.iter().map(|(node, incarnation)| {
            (*node, if is_new { ShardSet::default() } else { self.target(*node, *incarnation) })
        });
        let replicas = self.0.values().filter_map(|table| table.replicas).max().unwrap_or(0);
        let assignment = assign(current.collect(), zones, replicas.into());
        for (table, version) in next.0.values_mut().zip(version..) {
            let replica = |(node, incarnation): (&NodeId, &Incarnation)| {
                let known = table.replica(*node, *incarnation);
                let target = table
                    .replicas
                    .map_or(ShardSet::ALL, |_| assignment.get(node).copied().unwrap_or_default());
                (*node, Replica { target, present: known.present.with(target), ..known })
            };
            let nodes = members.iter().map(replica).collect();
            if nodes != table.nodes {
                (table.nodes, table.version) = (nodes, version);
            }
        }
        next
    }

    /// Whether a node has deleted rows. Until then, a stopped node may not know that its router must examine reads.
    pub fn has_partial_node(&self) -> bool {
        self.0
            .values()
            .flat_map(|table| table.nodes.values())
            .any(|replica| replica.stored != ShardSet::ALL)
    }

    /// Whether a member has yet to announce the incarnation that a restore has given it.
    pub fn awaits_restored_node(&self, members: &Members, lost: &BTreeSet<NodeId>) -> bool {
        self.0.values().flat_map(|table| &table.nodes).any(|(node, replica)| {
            !lost.contains(node)
                && members.get(node).is_some_and(|known| *known < replica.incarnation)
        })
    }

    /// The placements after the current phase. Only the nodes that are `clean` complete [`Phase::Cleaning`].
    pub fn advanced(&self, clean: &BTreeSet<NodeId>) -> Self {
        let (phase, mut next) = (self.phase(), self.clone());
        for (node, replica) in next.0.values_mut().flat_map(|table| &mut table.nodes) {
            match phase {
                Phase::Copying => replica.stored = replica.stored.with(replica.target),
                Phase::Switching => replica.stored = replica.target,
                Phase::Cleaning if clean.contains(node) => replica.present = replica.stored,
                Phase::Cleaning | Phase::Complete => {}
            }
        }
        next.0.retain(|_, table| phase != Phase::Complete || table.replicas.is_some());
        next
    }
}

/// Changes an assignment as little as possible so that each shard has `replicas` nodes, which are spread evenly over
/// the zones. The shares of the nodes are as equal as that permits.
fn assign(nodes: Assignment, zones: &Zones, replicas: usize) -> Assignment {
    let mut planner = Planner { nodes, zones };
    for shard in ShardSet::ALL.iter() {
        let count = planner.nodes.values().filter(|set| set.contains(shard)).count();
        for _ in count..replicas {
            planner.transfer(shard, None, planner.best_candidate(shard));
        }
        for _ in replicas..count {
            planner.transfer(shard, planner.worst_replica(shard), None);
        }
        while let Some((from, to)) = planner.worst_replica(shard).zip(planner.best_candidate(shard))
            && planner.copies_in_zone(from, shard) > planner.copies_in_zone(to, shard) + 1
        {
            planner.transfer(shard, Some(from), Some(to));
        }
    }
    while let Some((shard, from, to)) = planner.balancing_transfer() {
        planner.transfer(shard, Some(from), Some(to));
    }
    planner.nodes
}

/// An assignment in progress. A node without a zone counts as a separate zone.
struct Planner<'a> {
    nodes: Assignment,
    zones: &'a Zones,
}

impl Planner<'_> {
    fn is_same_zone(&self, one: NodeId, other: NodeId) -> bool {
        one == other
            || self.zones.get(&one).is_some_and(|zone| self.zones.get(&other) == Some(zone))
    }

    /// The number of replicas of a shard in the zone of a node.
    fn copies_in_zone(&self, node: NodeId, shard: Shard) -> usize {
        let stores = |node: &NodeId| self.nodes.get(node).is_some_and(|set| set.contains(shard));
        match self.zones.get(&node) {
            Some(own) => {
                self.zones.iter().filter(|&(other, zone)| zone == own && stores(other)).count()
            }
            None => usize::from(stores(&node)),
        }
    }

    /// The node that should receive the next replica of a shard.
    fn best_candidate(&self, shard: Shard) -> Option<NodeId> {
        let candidates = self.nodes.iter().filter(|(_, set)| !set.contains(shard));
        Some(
            *candidates
                .min_by_key(|(node, set)| (self.copies_in_zone(**node, shard), set.len()))?
                .0,
        )
    }

    /// The node whose replica of a shard should be dropped first.
    fn worst_replica(&self, shard: Shard) -> Option<NodeId> {
        let replicas = self.nodes.iter().filter(|(_, set)| set.contains(shard));
        Some(*replicas.max_by_key(|(node, set)| (self.copies_in_zone(**node, shard), set.len()))?.0)
    }

    /// A shard, source and destination that make the shares more equal without reducing the spread over zones.
    fn balancing_transfer(&self) -> Option<(Shard, NodeId, NodeId)> {
        let mut shares: Vec<(NodeId, ShardSet)> = self.nodes.clone().into_iter().collect();
        shares.sort_by_key(|(_, set)| set.len());
        for &(to, smaller) in &shares {
            for &(from, larger) in
                shares.iter().rev().take_while(|(_, set)| set.len() > smaller.len() + 1)
            {
                let keeps_spread = |shard: &Shard| {
                    self.is_same_zone(from, to)
                        || self.copies_in_zone(from, *shard) > self.copies_in_zone(to, *shard)
                };
                if let Some(shard) = larger.without(smaller).iter().find(keeps_spread) {
                    return Some((shard, from, to));
                }
            }
        }
        None
    }

    fn transfer(&mut self, shard: Shard, from: Option<NodeId>, to: Option<NodeId>) {
        let one = ShardSet::from_iter([shard]);
        for (node, set) in &mut self.nodes {
            if Some(*node) == from {
                *set = set.without(one);
            } else if Some(*node) == to {
                *set = set.with(one);
            }
        }
    }
}

/// Chooses a small set of nodes from which to read each of `shards` once. Of equal nodes, the last is preferred.
///
/// # Errors
/// The shards that no node has.
pub fn cover(nodes: &[(NodeId, ShardSet)], mut shards: ShardSet) -> Result<Assignment, ShardSet> {
    let mut chosen = Assignment::new();
    while !shards.is_empty() {
        let parts = nodes.iter().map(|(node, set)| (*node, set.within(shards)));
        let (node, part) = parts
            .filter(|(_, part)| !part.is_empty())
            .max_by_key(|(_, part)| part.len())
            .ok_or(shards)?;
        chosen.insert(node, part);
        shards = shards.without(part);
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn members(numbers: impl IntoIterator<Item = u16>) -> Members {
        numbers.into_iter().map(|number| (NodeId::new(number).unwrap(), Incarnation(1))).collect()
    }

    fn table(replicas: u16) -> Placements {
        Placements(
            [("t".to_owned(), Placement { replicas: Some(replicas), ..Placement::default() })]
                .into(),
        )
    }

    fn complete(placements: &Placements, members: &Members) -> Placements {
        complete_in(placements, members, &Zones::new())
    }

    /// Takes all steps, during which every shard must stay readable.
    fn complete_in(placements: &Placements, members: &Members, zones: &Zones) -> Placements {
        let mut next = placements.retargeted(members, zones, &BTreeSet::new(), 1);
        for _ in 0..4 {
            let usable: Vec<_> =
                members.iter().map(|(node, it)| (*node, next.usable(*node, *it))).collect();
            assert_eq!(
                cover(&usable, ShardSet::ALL).unwrap().values().map(|set| set.len()).sum::<usize>(),
                64
            );
            assert_eq!(next.retargeted(members, zones, &BTreeSet::new(), 2), next);
            next = next.advanced(&members.keys().copied().collect());
        }
        assert_eq!(next.phase(), Phase::Complete);
        next
    }

    #[test]
    fn shares_are_equal_and_a_join_copies_only_to_the_new_node() {
        for replicas in 2..=5 {
            let mut before = table(replicas);
            for count in replicas..=64 {
                let after = complete(&before, &members(1..=count));
                let sets: Vec<_> =
                    after.0["t"].nodes.values().map(|replica| replica.stored).collect();
                for shard in ShardSet::ALL.iter() {
                    assert_eq!(
                        sets.iter().filter(|set| set.contains(shard)).count(),
                        usize::from(replicas)
                    );
                }
                assert!(
                    sets.iter()
                        .all(|set| set.len() <= usize::from((64 * replicas).div_ceil(count)))
                );
                assert!(
                    before.0["t"]
                        .nodes
                        .values()
                        .zip(sets)
                        .all(|(old, new)| new.without(old.stored).is_empty())
                );
                before = after;
            }
        }
    }

    #[test]
    fn a_reseeded_node_stores_nothing_and_the_last_copy_is_never_dropped() {
        let placed = complete(&table(2), &members(1..=4));
        assert!(placed.stored(NodeId::new(1).unwrap(), Incarnation(2)).is_empty());
        assert_eq!(placed.missing(&members(3..=4)).len(), 32);
        assert_eq!(
            placed.retargeted(
                &members(1..=4),
                &Zones::new(),
                &members(1..=2).into_keys().collect(),
                9
            ),
            placed
        );
        assert!(complete(&placed, &members(2..=4)).missing(&members(3..=4)).is_empty());
    }

    /// One letter for each node; `-` is a node without a zone.
    fn zones(letters: &str) -> Zones {
        let nodes = (1..=64).filter_map(NodeId::new).zip(letters.chars());
        nodes
            .filter(|(_, zone)| *zone != '-')
            .map(|(node, zone)| (node, zone.to_string().parse().unwrap()))
            .collect()
    }

    #[test]
    fn every_shard_survives_the_loss_of_a_zone() {
        for letters in ["aab", "aabb", "aabc", "aa--", "aabbcc", "abcabc", "aaaaab", "aaabbbccd"] {
            let (all, zones) = (members(1..=u16::try_from(letters.len()).unwrap()), zones(letters));
            for replicas in 2..=3 {
                for before in [table(replicas), complete(&table(replicas), &all)] {
                    let placed = complete_in(&before, &all, &zones);
                    let copies: usize =
                        placed.0["t"].nodes.values().map(|it| it.stored.len()).sum();
                    assert_eq!(copies, 64 * usize::from(replicas));
                    for lost in zones.values() {
                        let mut survivors = all.clone();
                        survivors.retain(|node, _| zones.get(node) != Some(lost));
                        assert!(placed.missing(&survivors).is_empty(), "{letters} without {lost}");
                    }
                }
            }
        }
    }

    #[test]
    fn rebalancing_across_zones_copies_shards_before_dropping_any_and_balances_each_zone() {
        let all = members(1..=3);
        let before = complete(&table(2), &all);
        for unchanged in ["abc", "aaa", "a--"] {
            assert_eq!(before.retargeted(&all, &zones(unchanged), &BTreeSet::new(), 2), before);
        }
        let shares = |placements: &Placements| -> Vec<usize> {
            placements.0["t"].nodes.values().map(|replica| replica.stored.len()).collect()
        };
        let copying = before.retargeted(&all, &zones("aab"), &BTreeSet::new(), 2);
        assert_eq!((copying.phase(), shares(&copying)), (Phase::Copying, shares(&before)));
        assert_eq!(shares(&complete_in(&before, &all, &zones("aab"))), [32, 32, 64]);
    }
}
