//! Suspect nodes. A node is *suspect* in a database if verification has found a table corrupt there, or different from
//! the copies of a majority that includes the primary.
//!
//! Replicas apply one stream with the same code, and can agree on wrong rows. A majority therefore decides where
//! clients are routed, and never which rows are correct.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::database::DatabaseId;
use crate::ids::NodeId;
use crate::state::ClusterState;

/// The condition of a node's data in all databases, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Soundness {
    /// No defect is known.
    Sound,
    /// The node is suspect in a database.
    Suspect,
    /// The node has a [gap](crate::gap) in a database.
    Incomplete,
}

/// Why a node is suspect in one database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspicion {
    /// A phrase for clients and operators. It contains no row values.
    pub cause: String,
    /// Whether a table or index cannot be read.
    pub is_corrupt: bool,
}

/// The suspicions that the members have reported about themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspects(BTreeMap<NodeId, BTreeMap<DatabaseId, Suspicion>>);

impl Suspects {
    /// Whether no member is suspect.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Why a node is suspect in one database.
    pub fn get(&self, node: NodeId, database: DatabaseId) -> Option<&Suspicion> {
        self.0.get(&node)?.get(&database)
    }

    /// The databases in which a node is suspect.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = (DatabaseId, &Suspicion)> {
        self.0.get(&node).into_iter().flatten().map(|(database, suspicion)| (*database, suspicion))
    }

    /// Whether a node has a corrupt table in any database.
    pub fn is_corrupt(&self, node: NodeId) -> bool {
        self.of(node).any(|(_, suspicion)| suspicion.is_corrupt)
    }

    /// Records or removes a suspicion, and returns whether that changed anything.
    pub(crate) fn set(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        new: Option<&Suspicion>,
    ) -> bool {
        let old = match new {
            Some(new) => self.0.entry(node).or_default().insert(database, new.clone()),
            None => self.0.get_mut(&node).and_then(|databases| databases.remove(&database)),
        };
        old.as_ref() != new
    }

    /// Removes the entries of removed members and dropped databases.
    pub(crate) fn prune(&mut self, exists: impl Fn(NodeId, DatabaseId) -> bool) {
        self.0.retain(|node, databases| {
            databases.retain(|database, _| exists(*node, *database));
            !databases.is_empty()
        });
    }
}

impl ClusterState {
    /// The key by which failover, backups and joins rank nodes.
    pub fn soundness(&self, node: NodeId) -> Soundness {
        if !self.gaps.is_complete(node) {
            Soundness::Incomplete
        } else if self.suspects.of(node).next().is_some() {
            Soundness::Suspect
        } else {
            Soundness::Sound
        }
    }

    /// Whether any node is incomplete or suspect.
    pub fn has_defects(&self) -> bool {
        !self.gaps.is_empty() || !self.suspects.is_empty()
    }

    /// Whether a node is neither incomplete nor suspect in any database.
    pub fn is_sound(&self, node: NodeId) -> bool {
        self.soundness(node) == Soundness::Sound
    }

    /// The suspicion that prevents a database's reads from being routed to a node. A suspect primary still serves
    /// reads.
    pub fn blocking_suspicion(&self, node: NodeId, database: DatabaseId) -> Option<&Suspicion> {
        self.suspects.get(node, database).filter(|_| self.primary != Some(node))
    }
}
