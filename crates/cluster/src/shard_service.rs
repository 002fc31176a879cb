//! The interface through which the router uses the sharding manager.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::Deserialize;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::key::KeyType;
use synapsedb_pg::sql::effects::Objects;

/// What the router needs in a database with distributed tables. The methods may be called from any executor.
pub trait ShardService: Send + Sync {
    /// The catalog, if tables are distributed. It may lack the latest DDL.
    fn catalog(&self, database: DatabaseId) -> Option<Arc<Catalog>>;

    /// Waits briefly until a node shows everything that any owner has acknowledged, and returns that node's catalog.
    fn catch_up(
        &self,
        database: DatabaseId,
        node: NodeId,
    ) -> BoxFuture<'_, anyhow::Result<Arc<Catalog>>>;

    /// Relays the notifications of a channel between the nodes, from the next [`Self::catch_up`] until the result is
    /// dropped.
    fn relay(&self, database: DatabaseId, channel: &str) -> Arc<str>;
}

/// The schema as far as it determines where a transaction runs and how it commits.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The keys of the distributed tables, by unqualified table name.
    pub keys: HashMap<String, Key>,
    /// The tables, views and routines.
    pub objects: Objects,
    /// Whether a user's trigger can write during a commit.
    pub has_deferred_triggers: bool,
}

/// The key of a distributed table.
#[derive(Clone, Debug, Deserialize)]
pub struct Key {
    /// The column.
    pub column: String,
    /// Its position among the table's columns, counted from 0.
    pub position: usize,
    /// Its type.
    pub r#type: KeyType,
}
