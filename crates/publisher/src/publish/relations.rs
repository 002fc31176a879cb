//! Caches the relations that the replication stream has described, with their keys and foreign keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use bytes::Bytes;
use synapsedb_core::change;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::foreign_keys::{self, ForeignKeys};
use synapsedb_replica::recent::keys::{self, RowKeys};
use synapsedb_replica::recent::{RecentWrites, policies};
use synapsedb_replica::this_node::ThisNode;

use super::unused_rows::{self, RowUse};

/// How the publisher treats the rows of a relation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RelationKind {
    /// The rows are replicated.
    Replicated,
    /// The rows belong to this node.
    Internal,
    /// The rows are DDL statements (`synapsedb.ddl`).
    Ddl,
    /// The rows are [instructions](synapsedb_replica::placement::control).
    Control,
}

impl RelationKind {
    /// Classifies a relation by its schema and name.
    pub fn of(relation: &change::Relation) -> Self {
        match (relation.schema.as_str(), relation.name.as_str()) {
            ("synapsedb", "ddl") => Self::Ddl,
            ("synapsedb", "stream_control") => Self::Control,
            ("synapsedb", "probe" | "policy" | "global_object" | "sequence_taken")
            | ("synapsedb", "verify_exclusion")
            | ("synapsedb", "large_object" | "large_object_attributes" | "large_object_page")
            | ("synapsedb", "orphan" | "orphan_statement" | "migration" | "copy_progress") => {
                Self::Replicated
            }
            // pglogical's catalogs describe one server.
            ("synapsedb" | "pglogical", _) => Self::Internal,
            _ => Self::Replicated,
        }
    }
}

/// A relation that the stream has described.
pub(super) struct Relation {
    pub(super) raw: Bytes,
    pub(super) kind: RelationKind,
    pub(super) row_use: RowUse,
    /// Whether the relation's rows are the tables' policies.
    pub(super) is_policy: bool,
    /// Whether the relation is `synapsedb.probe`, which only agents write.
    pub(super) is_probe: bool,
    /// Whether only agents write its rows.
    pub(super) is_agents: bool,
    /// The number of the last transaction that spooled this description. Every spooled transaction is self-contained.
    pub(super) spooled_in: u64,
    /// The positions of its key columns, if it has a local primary key.
    pub(super) keys: Option<RowKeys>,
    /// The foreign keys from and to it.
    pub(super) foreign: ForeignKeys,
    /// The cache generation in which its keys and foreign keys were loaded; `None` before its first row.
    generation: Option<u64>,
    /// The number of the last transaction that wrote child rows here, and whether each row must be recorded.
    pub(super) begun_in: (u64, bool),
}

/// The relations of one replication connection. Keys are loaded on first use and after catalog changes.
#[derive(Default)]
pub(super) struct RelationCache {
    relations: BTreeMap<u32, Relation>,
    /// The catalog version that the cache has caught up with.
    catalog: u64,
    /// Increases whenever keys may have changed. A relation of an older generation is reloaded when it is next used.
    generation: u64,
    /// Whether the next row of a replicated table must start a new generation first.
    is_invalidation_due: bool,
    /// The relation whose keys were most recently found to be current.
    current: Option<u32>,
    /// The session for catalog queries, opened on first use.
    session: Option<Arc<Client>>,
}

impl RelationCache {
    pub(super) fn get(&self, id: u32) -> Option<&Relation> {
        self.relations.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: u32) -> Option<&mut Relation> {
        self.relations.get_mut(&id)
    }

    /// Whether a message that starts with these bytes is an unused row of the open transaction.
    pub(super) fn is_unused_row(&self, start: &[u8], is_applied: bool) -> bool {
        let id = start.split_first().and_then(|(tag, body)| unused_rows::relation_of(*tag, body));
        id.and_then(|id| self.get(id)).is_some_and(|known| known.row_use.is_unused(is_applied))
    }

    /// Adds or replaces a relation. `body` is the message from which `relation` was decoded.
    pub(super) fn insert(&mut self, relation: &change::Relation, body: &[u8]) {
        let known = Relation {
            // A slice would keep the whole read buffer in memory.
            raw: Bytes::copy_from_slice(body),
            kind: RelationKind::of(relation),
            row_use: RowUse::of(relation),
            is_policy: policies::is_policy(&relation.schema, &relation.name),
            is_probe: relation.schema == "synapsedb" && relation.name == "probe",
            is_agents: relation.schema == "synapsedb"
                && matches!(relation.name.as_str(), "probe" | "sequence_taken" | "global_object"),
            spooled_in: 0,
            keys: None,
            foreign: ForeignKeys::default(),
            generation: None,
            begun_in: (0, false),
        };
        self.current = None;
        self.relations.insert(relation.id, known);
    }

    /// Causes every relation message to be spooled again before the relation's next row.
    pub(super) fn reset_spooled(&mut self) {
        self.relations.values_mut().for_each(|relation| relation.spooled_in = 0);
    }

    /// Whether a table or a policy has changed since the keys were loaded.
    pub(super) fn is_stale(&self, recent: &RecentWrites) -> bool {
        recent.catalog() != self.catalog
    }

    /// Defers invalidation to the next row of a replicated table.
    pub(super) fn schedule_invalidation(&mut self) {
        (self.is_invalidation_due, self.current) = (true, None);
    }

    /// Whether [`Self::load_keys`] can be skipped for this relation.
    pub(super) fn is_current(&self, id: u32) -> bool {
        self.current == Some(id)
    }

    /// Loads the keys of a relation, unless they are current.
    pub(super) async fn load_keys(&mut self, recent: &RecentWrites, id: u32) -> Result<()> {
        let is_replicated = |known: &&Relation| known.kind == RelationKind::Replicated;
        if self.is_invalidation_due && self.relations.get(&id).filter(is_replicated).is_some() {
            self.is_invalidation_due = false;
            self.invalidate(recent).await?;
        }
        let now = self.generation;
        let outdated = |known: &&Relation| is_replicated(known) && known.generation != Some(now);
        if let Some(raw) = self.relations.get(&id).filter(outdated).map(|known| known.raw.clone()) {
            let Message::Relation(described) = pgoutput::decode(&raw)? else {
                bail!("invalid relation message in the replication stream");
            };
            let client = self.session(&recent.node).await?;
            let local = keys::load(recent, &client, &described.schema, &described.name).await?;
            let roles = foreign_keys::load(&client, &described.schema, &described.name).await?;
            if let Some(relation) = self.relations.get_mut(&id) {
                relation.keys = RowKeys::new(&described, &local);
                relation.foreign = ForeignKeys::new(&described, &roles);
                relation.generation = Some(now);
            }
        }
        self.current = Some(id);
        Ok(())
    }

    /// The session for catalog queries. It is kept open, because the server describes a relation again after every
    /// vacuum of the relation, and the stream stalls during the query.
    pub(super) async fn session(&mut self, node: &ThisNode) -> Result<Arc<Client>> {
        if let Some(client) = self.session.as_ref().filter(|client| !client.is_closed()) {
            return Ok(client.clone());
        }
        let client = Arc::new(node.sql("publisher").await?);
        self.session = Some(client.clone());
        Ok(client)
    }

    /// Starts a new generation after a table or a policy has changed.
    async fn invalidate(&mut self, recent: &RecentWrites) -> Result<()> {
        let catalog = recent.catalog();
        // A commit is in the WAL before it is visible. In that case the next transaction invalidates the cache again.
        if recent.own_commits.all_visible(&recent.node).await? {
            self.catalog = catalog;
        }
        self.generation += 1;
        self.current = None;
        Ok(())
    }
}
