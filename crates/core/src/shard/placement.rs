//! Which nodes store the shards of partially stored tables, and the steps by which that changes.
//!
//! All tables aim at the same target and take each step together, so rows that a foreign key connects stay together.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ShardSet;
use crate::ids::{Incarnation, NodeId};

/// Shards by node.
pub type Assignment = BTreeMap<NodeId, ShardSet>;
/// The active members.
pub type Members = BTreeMap<NodeId, Incarnation>;

/// What one node has of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// A reseeded node has other rows.
    pub incarnation: Incarnation,
    /// The shards that it should store.
    pub target: ShardSet,
    /// The shards of which it has all rows.
    pub stored: ShardSet,
    /// The shards of which it may have rows.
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

/// What must happen before the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The new replicas receive their rows.
    Copying,
    /// Ownership and open transactions leave the former replicas.
    Switching,
    /// The former replicas delete their rows.
    Cleaning,
    /// Nothing.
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
    pub fn retargeted(&self, members: &Members, lost: &BTreeSet<NodeId>, version: i64) -> Self {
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
        let assignment = assign(current.collect(), replicas.into());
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

/// Changes an assignment as little as possible so that each shard has `replicas` nodes and the nodes have equal shares.
fn assign(mut nodes: Assignment, replicas: usize) -> Assignment {
    for shard in ShardSet::ALL.iter() {
        let (one, count) = (
            ShardSet::from_iter([shard]),
            nodes.values().filter(|set| set.contains(shard)).count(),
        );
        for _ in count..replicas {
            if let Some(set) =
                nodes.values_mut().filter(|set| !set.contains(shard)).min_by_key(|set| set.len())
            {
                *set = set.with(one);
            }
        }
        for _ in replicas..count {
            if let Some(set) =
                nodes.values_mut().filter(|set| set.contains(shard)).max_by_key(|set| set.len())
            {
                *set = set.without(one);
            }
        }
    }
    loop {
        let mut sets: Vec<_> = nodes.values_mut().collect();
        sets.sort_by_key(|set| set.len());
        match &mut sets[..] {
            [least, .., most] if most.len() > least.len() + 1 => {
                let one = most.without(**least).iter().take(1).collect();
                (**least, **most) = (least.with(one), most.without(one));
            }
            _ => return nodes,
        }
    }
}

/// Chooses few of the nodes from which to read each of `shards` once. Of equal nodes, the last is preferred.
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

    /// Takes all steps, during which every shard must stay readable.
    fn complete(placements: &Placements, members: &Members) -> Placements {
        let mut next = placements.retargeted(members, &BTreeSet::new(), 1);
        for _ in 0..4 {
            let usable: Vec<_> =
                members.iter().map(|(node, it)| (*node, next.usable(*node, *it))).collect();
            assert_eq!(
                cover(&usable, ShardSet::ALL).unwrap().values().map(|set| set.len()).sum::<usize>(),
                64
            );
            assert_eq!(next.retargeted(members, &BTreeSet::new(), 2), next);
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
            placed.retargeted(&members(1..=4), &members(1..=2).into_keys().collect(), 9),
            placed
        );
        assert!(complete(&placed, &members(2..=4)).missing(&members(3..=4)).is_empty());
    }
}
