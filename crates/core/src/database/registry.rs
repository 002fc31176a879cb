//! The additional databases in the cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ddl_lock::DdlLock;
use crate::ids::{Epoch, Incarnation, NodeId};
use crate::lsn::Lsn;
use crate::shard::ShardMap;
use crate::state::{ClusterState, Command};
use crate::term::{Term, Terms};
use crate::two_phase::Gid;
use crate::version::VersionVector;

/// Identifies a replicated database on all nodes. It survives renaming and is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DatabaseId(pub u32);

/// A version vector for each additional database.
pub type DatabasePositions = BTreeMap<DatabaseId, VersionVector>;

impl DatabaseId {
    /// The database that the agent's configuration names.
    pub const MAIN: Self = Self(0);

    /// Whether this is the main database.
    pub fn is_main(&self) -> bool {
        *self == Self::MAIN
    }

    /// This database's variant of a server-wide or agent-wide name.
    pub fn qualify(self, name: &str) -> String {
        if self.is_main() { name.to_owned() } else { format!("{name}_d{self}") }
    }

    /// The inverse of [`Self::qualify`].
    pub fn split(name: &str) -> (&str, Self) {
        let parts =
            name.rsplit_once("_d").and_then(|(base, id)| Some((base, Self(id.parse().ok()?))));
        parts.unwrap_or((name, Self::MAIN))
    }

    /// How a GID names this database. An additional database can be renamed while a decision is retained.
    pub fn gid_name(self, name: &str) -> String {
        if self.is_main() { name.to_owned() } else { format!("#{self}") }
    }

    /// The database of a global transaction.
    pub fn of_gid(gid: &Gid) -> Self {
        gid.database().strip_prefix('#').and_then(|id| id.parse().ok()).map_or(Self::MAIN, Self)
    }
}

impl fmt::Display for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An additional database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    /// The database's name.
    pub name: String,
    /// The clauses of `CREATE DATABASE` that set its encoding and locale.
    pub options: String,
    /// Present while replication of the database is suspended: the positions that the running nodes had applied at the
    /// time of the suspension.
    pub suspended: Option<VersionVector>,
    /// The database's terms. The primary's terms begin and end together in all databases.
    pub terms: Terms,
    /// The owners of the database's shards. The database is not suspended while a node other than the primary is an
    /// owner.
    #[serde(default, skip_serializing_if = "ShardMap::is_unused")]
    pub shards: ShardMap,
    /// The database's DDL lock.
    pub ddl_lock: DdlLock,
    /// The last primary that has taken over its sequences. That happens only while the database is active.
    pub sequence_primary: Option<NodeId>,
}

/// All additional databases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Databases {
    /// The existing databases.
    pub existing: BTreeMap<DatabaseId, Database>,
    /// The dropped databases. A node drops a database only if it is listed here, never because it is unknown.
    pub dropped: BTreeSet<DatabaseId>,
}

/// A change of one database. A change that does not fit the state has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds the database as suspended, unless its name is taken.
    Register {
        /// See [`Database::name`].
        name: String,
        /// See [`Database::options`].
        options: String,
    },
    /// Renames the database, unless the name is taken.
    Rename(String),
    /// Drops the database.
    Drop,
    /// Resumes replication of the database on all nodes.
    Resume,
    /// Allows the nodes to suspend replication of the database at these positions.
    Suspend(VersionVector),
    /// Sets [`Database::sequence_primary`].
    TakeOverSequences(NodeId),
    /// Applies a command to the database's terms, DDL lock or shard map.
    Command(Box<Command>),
}

impl Databases {
    /// Whether no database was ever registered.
    pub fn is_unused(&self) -> bool {
        self.existing.is_empty() && self.dropped.is_empty()
    }

    /// The database with this name.
    pub fn find(&self, name: &str) -> Option<DatabaseId> {
        self.existing.iter().find(|(_, database)| database.name == name).map(|(id, _)| *id)
    }

    /// The databases that are not suspended.
    pub fn active(&self) -> impl Iterator<Item = DatabaseId> + '_ {
        self.existing.iter().filter(|(_, database)| database.suspended.is_none()).map(|(id, _)| *id)
    }

    /// Begins the primary's term in every database. The terms of the nodes in `main_ends` end at `ends`.
    pub(crate) fn begin_terms(
        &mut self,
        primary: (NodeId, Incarnation),
        epoch: Epoch,
        main_ends: &BTreeMap<NodeId, Lsn>,
        ends: &DatabasePositions,
    ) {
        for (id, database) in &mut self.existing {
            let end =
                |node: &NodeId| (*node, ends.get(id).map_or(Lsn::ZERO, |ends| ends.get(*node)));
            database.terms.begin(
                primary,
                epoch,
                &main_ends.keys().map(end).collect(),
                &database.shards,
            );
        }
    }
}

impl ClusterState {
    /// The state as the components of an additional database see it.
    pub fn of_database(&self, id: DatabaseId) -> Self {
        let database = self.databases.existing.get(&id).cloned().unwrap_or_default();
        Self {
            terms: database.terms.clone(),
            ddl_lock: database.ddl_lock,
            shards: database.shards.clone(),
            databases: Databases { existing: [(id, database)].into(), dropped: BTreeSet::new() },
            ..self.clone()
        }
    }

    /// The open terms of all databases.
    pub fn open_terms(&self) -> impl Iterator<Item = &Term> {
        let additional =
            self.databases.existing.values().flat_map(|database| database.terms.open());
        self.terms.open().chain(additional)
    }

    /// Whether the primary has yet to take over the sequences of an additional database.
    pub fn awaits_sequences(&self, id: DatabaseId) -> bool {
        self.primary.is_some()
            && self
                .databases
                .existing
                .get(&id)
                .is_some_and(|database| database.sequence_primary != self.primary)
    }

    /// Prunes a term of the main database. If that leaves no open term there, the open terms of the other databases are
    /// pruned too.
    pub(crate) fn prune_term(&mut self, id: Epoch, end: Option<Lsn>) -> bool {
        let is_pruned = self.terms.prune(id, end);
        if is_pruned && !self.terms.has_open() {
            for Database { terms, .. } in self.databases.existing.values_mut() {
                for term in terms.clone().open() {
                    terms.prune(term.id, None);
                }
            }
        }
        is_pruned
    }

    /// Applies a change to an additional database, and returns whether the state has changed.
    pub(crate) fn change_database(&mut self, id: DatabaseId, change: &Change) -> bool {
        let before = self.databases.existing.get(&id).cloned();
        let is_free = |name: &str| {
            self.databases.find(name).is_none() && !self.databases.dropped.contains(&id)
        };
        let after = match (change.clone(), before.clone()) {
            (Change::Drop, _) => {
                self.databases.existing.remove(&id);
                return self.databases.dropped.insert(id);
            }
            (Change::Register { name, options }, None) if is_free(&name) => {
                let mut terms = Terms::default();
                if let Some(term) = self.primary.and_then(|primary| self.terms.open_of(primary)) {
                    terms.start((term.node, term.incarnation), term.epoch);
                }
                Database {
                    name,
                    options,
                    terms,
                    suspended: Some(VersionVector::new()),
                    sequence_primary: self.primary,
                    ..Database::default()
                }
            }
            (Change::Rename(name), Some(database)) if is_free(&name) => {
                Database { name, ..database }
            }
            (Change::TakeOverSequences(node), Some(database)) => {
                Database { sequence_primary: Some(node), ..database }
            }
            (Change::Resume, Some(database)) => Database { suspended: None, ..database },
            (Change::Suspend(positions), Some(database)) if !database.shards.has_owners() => {
                Database { suspended: Some(positions), ..database }
            }
            (Change::Command(command), Some(database)) => {
                let mut state = self.of_database(id);
                state.apply(&command);
                let Self { terms, ddl_lock, shards, .. } = state;
                let suspended = database.suspended.filter(|_| !shards.has_owners());
                Database { terms, ddl_lock, shards, suspended, ..database }
            }
            _ => return false,
        };
        let has_changed = before.as_ref() != Some(&after);
        self.databases.existing.insert(id, after);
        has_changed
    }
}
