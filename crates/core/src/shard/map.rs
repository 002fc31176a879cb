//! The owners of the shards, and how ownership changes.
//!
//! A shard belongs to the primary unless it has been transferred. Each owner has a term, and the primary's epoch and
//! lease cover all of them. A lost owner is therefore handled like a lost primary: a new epoch begins, and the primary
//! takes over. Each database has its own map, and an epoch begins in all of them together.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Shard, ShardSet, Votes};
use crate::database::DatabaseId;
use crate::ids::{Epoch, NodeId};
use crate::lsn::Lsn;
use crate::state::ClusterState;

/// The owners and the replicas of the shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMap {
    /// Grows with every change of the map or the epoch, once the map has been used.
    pub version: u64,
    /// The owners other than the primary. A node stays listed until its term has ended.
    owners: BTreeMap<NodeId, ShardSet>,
    /// The shards that each active member stores. It is empty while the map is unused, as earlier releases expect.
    #[serde(default)]
    replicas: BTreeMap<NodeId, ShardSet>,
    /// The move in progress.
    pub transfer: Option<Transfer>,
    /// The nodes over which the shards were last spread evenly. Manual moves last until these nodes change.
    pub balanced_for: BTreeSet<NodeId>,
}

/// A planned move. Until it has finished, `from` votes for the shards, and no node commits to them without a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The shards. If there are none, the transfer only ends the term of a node without shards.
    pub shards: ShardSet,
    /// The shards' owner.
    pub from: NodeId,
    /// The shards' next owner, which must be one of their replicas.
    pub to: NodeId,
}

/// A change of the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Starts a transfer, and the term of the next owner.
    Begin(Transfer),
    /// The next owner has applied the previous owner's stream up to this position, which follows its last write.
    Finish(Lsn),
    /// Ends the transfer without effect.
    Cancel,
    /// Returns the shards of a failed owner to the primary in all databases, in a new epoch.
    Evict(NodeId),
    /// Sets [`ShardMap::balanced_for`].
    Balanced(BTreeSet<NodeId>),
}

impl ShardMap {
    /// Whether no shard has ever been moved.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// The owners other than the primary.
    pub fn owners(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.owners.keys().copied()
    }

    /// Whether there are any [`Self::owners`].
    pub fn has_owners(&self) -> bool {
        !self.owners.is_empty()
    }

    /// Whether the node is one of [`Self::owners`].
    pub fn is_owner(&self, node: NodeId) -> bool {
        self.owners.contains_key(&node)
    }

    fn begin_epoch(&mut self, node: Option<NodeId>) {
        self.owners.retain(|owner, _| Some(*owner) != node);
        (self.transfer, self.balanced_for) = (None, BTreeSet::new());
        self.version += u64::from(!self.is_unused());
    }
}

impl ClusterState {
    /// The shard map of a database, unless the database has been dropped.
    pub fn shards_in(&self, database: DatabaseId) -> Option<&ShardMap> {
        match database {
            DatabaseId::MAIN => Some(&self.shards),
            id => self.databases.existing.get(&id).map(|database| &database.shards),
        }
    }

    /// The nodes other than the primary that own shards in any database.
    pub fn all_owners(&self) -> BTreeSet<NodeId> {
        let additional =
            self.databases.existing.values().flat_map(|database| database.shards.owners());
        self.shards.owners().chain(additional).collect()
    }

    /// The node that owns a shard of a database.
    pub fn owner_of(&self, database: DatabaseId, shard: Shard) -> Option<NodeId> {
        let mut owners = self.shards_in(database).into_iter().flat_map(|map| &map.owners);
        owners.find(|(_, shards)| shards.contains(shard)).map(|(node, _)| *node).or(self.primary)
    }

    /// The shards of a node, including those that it is giving away.
    pub fn shards_of(&self, node: NodeId) -> ShardSet {
        match self.primary == Some(node) {
            true => self.shards.owners.values().copied().fold(ShardSet::ALL, ShardSet::without),
            false => self.shards.owners.get(&node).copied().unwrap_or_default(),
        }
    }

    /// The shards of which a node is a replica. A node that becomes active is a copy of all shards.
    pub fn shards_stored_on(&self, node: NodeId) -> ShardSet {
        let initial = self.active(node).map(|_| ShardSet::ALL);
        self.shards.replicas.get(&node).copied().or(initial).unwrap_or_default()
    }

    /// Adds the nodes that have become active to the replica sets, and removes those that are no longer active.
    pub(crate) fn update_replicas(&mut self) {
        let active: Vec<_> = self.active_nodes().collect();
        for map in self.shard_maps().filter(|map| !map.is_unused()) {
            let stored =
                |node: &NodeId| (*node, map.replicas.get(node).copied().unwrap_or(ShardSet::ALL));
            map.replicas = active.iter().map(stored).collect();
        }
    }

    /// Whether the write endpoint may run the transactions of a database on a node.
    pub fn is_writer(&self, database: DatabaseId, node: NodeId) -> bool {
        self.primary == Some(node) || self.shards_in(database).is_some_and(|map| map.is_owner(node))
    }

    /// Whether [`Self::is_writer`] holds in any database.
    pub fn is_any_writer(&self, node: NodeId) -> bool {
        self.primary == Some(node) || self.all_owners().contains(&node)
    }

    /// The nodes that cast these votes.
    pub fn voters_for(&self, database: DatabaseId, votes: Votes) -> BTreeSet<NodeId> {
        let owners = votes.shards.iter().filter_map(|shard| self.owner_of(database, shard));
        owners.chain(self.primary.filter(|_| votes.primary)).collect()
    }

    /// Applies a change. Returns `None`, and changes nothing, if it does not fit the state.
    pub(crate) fn change_shards(&mut self, change: &Change) -> Option<()> {
        match change {
            Change::Begin(transfer) => self.begin_transfer(*transfer)?,
            Change::Finish(end) => {
                let Transfer { shards, from, to } = self.shards.transfer.take()?;
                self.shards.owners.entry(to).and_modify(|owned| owned.0 |= shards.0);
                self.shards.owners.entry(from).and_modify(|owned| *owned = owned.without(shards));
                if self.shards.owners.get(&from).is_some_and(|owned| owned.is_empty()) {
                    self.shards.owners.remove(&from);
                    self.terms.end(from, *end);
                }
            }
            Change::Cancel => _ = self.shards.transfer.take()?,
            Change::Evict(node) => return self.evict(*node).then_some(()),
            Change::Balanced(nodes) => {
                // The owners are unchanged, so running transactions stay valid.
                self.shards.balanced_for.clone_from(nodes);
                return Some(());
            }
        }
        self.shards.version += 1;
        Some(())
    }

    /// Returns the shards of an owner to the primary. Returns whether the node was an owner.
    pub(crate) fn evict(&mut self, node: NodeId) -> bool {
        let is_owner = self.all_owners().contains(&node);
        if is_owner {
            self.begin_epoch(Some(node));
        }
        is_owner
    }

    /// Begins an epoch in which the shards of `node` belong to the primary.
    pub(crate) fn begin_epoch(&mut self, node: Option<NodeId>) {
        self.epoch = Epoch(self.epoch.0 + 1);
        self.shard_maps().for_each(|map| map.begin_epoch(node));
    }

    fn shard_maps(&mut self) -> impl Iterator<Item = &mut ShardMap> {
        let additional = self.databases.existing.values_mut().map(|database| &mut database.shards);
        additional.chain([&mut self.shards])
    }

    fn begin_transfer(&mut self, transfer: Transfer) -> Option<()> {
        let Transfer { shards, from, to } = transfer;
        let incarnation = self.active(to).filter(|_| !self.is_fenced(to))?.incarnation;
        self.terms.open_of(from).filter(|term| term.epoch == self.epoch)?;
        if self.shards.transfer.is_some()
            || from == to
            || !shards.without(self.shards_of(from).within(self.shards_stored_on(to))).is_empty()
        {
            return None;
        }
        if self.primary != Some(to) && !self.shards.is_owner(to) {
            self.shards.owners.insert(to, ShardSet::default());
            self.terms.start((to, incarnation), self.epoch);
        }
        self.shards.transfer = Some(transfer);
        Some(())
    }
}
