//! The interface through which the router uses the sharding manager.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::key::KeyType;
use synapsedb_core::shard::schema::Schema;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::sql::effects;

/// The router's interface to a database with distributed tables. The methods may be called from any executor.
pub trait ShardService: Send + Sync {
    /// The catalog, if tables are distributed. It may lack the latest DDL.
    fn catalog(&self, database: DatabaseId) -> Option<Arc<Catalog>>;

    /// Reports that a server has partially stored tables, which this agent does not know until it has read a catalog.
    fn expect_partial_tables(&self, database: DatabaseId);

    /// Waits briefly until every commit that any shard owner has acknowledged is visible on a node.
    fn catch_up(&self, database: DatabaseId, node: NodeId) -> BoxFuture<'_, anyhow::Result<Round>> {
        self.catch_up_to(database, node, Instant::now())
    }

    /// Like [`Self::catch_up`], for the commits that were acknowledged before `time`.
    fn catch_up_to(
        &self,
        database: DatabaseId,
        node: NodeId,
        time: Instant,
    ) -> BoxFuture<'_, anyhow::Result<Round>>;

    /// The shards whose rows and definitions are current on a node without catching up, if `catalog` is current too.
    fn leased_shards(&self, database: DatabaseId, node: NodeId, catalog: &Arc<Catalog>)
    -> ShardSet;

    /// Makes a node catch up in the background.
    fn start_catch_up(&self, database: DatabaseId, node: NodeId);

    /// Relays the notifications of a channel between the nodes, from the next [`Self::catch_up`] until the result is
    /// dropped.
    fn relay(&self, database: DatabaseId, channel: &str) -> Arc<str>;

    /// Gives a backend on `node` access to the shards that `node` does not store, until the ticket is dropped.
    fn ticket(
        &self,
        database: DatabaseId,
        node: NodeId,
        request: TicketRequest,
    ) -> BoxFuture<'_, anyhow::Result<Box<dyn Ticket>>>;

    /// A running node that stores all of these shards.
    fn replica_of(&self, schema: &Schema, shards: ShardSet) -> Option<NodeId>;
}

/// The result of [`ShardService::catch_up`].
#[derive(Clone, Debug)]
pub struct Round {
    /// The catalog of the node.
    pub catalog: Arc<Catalog>,
    /// The commits that were acknowledged before this time are visible on the node.
    pub started: Instant,
    /// The positions that are visible on the node. Absent while an agent of an earlier release is a member.
    pub seen: Option<VersionVector>,
}

/// The parameters of a request for a ticket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TicketRequest {
    /// The process ID of the backend.
    pub pid: u32,
    /// The session's role.
    pub role: String,
    /// The shards that are read in snapshots consistent with the backend's next one. Without them, each read sees the
    /// latest rows.
    pub snapshot: Option<ShardSet>,
    /// Whether the backend keeps that snapshot for its whole transaction.
    pub is_repeatable: bool,
}

/// A backend's access to other nodes.
pub trait Ticket: Send {
    /// The argument for the server's functions.
    fn id(&self) -> &str;

    /// Reports that the backend has taken its snapshot, which releases the commits that were waiting for it.
    fn release_commits(&self);
}

/// The parts of the schema that determine where a transaction runs and how it commits.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The keys of the distributed tables, by unqualified table name.
    pub keys: HashMap<String, Key>,
    /// The tables, views and routines.
    pub objects: effects::Catalog,
    /// The names of the routines.
    pub routines: HashSet<String>,
    /// Whether a user's trigger can write during a commit.
    pub has_deferred_triggers: bool,
    /// Present if some table is partially stored.
    pub partial: Option<Arc<Schema>>,
}

/// The key of a distributed table.
#[derive(Clone, Debug, Deserialize)]
pub struct Key {
    /// The column.
    pub column: String,
    /// The column's position among the table's columns, counted from 0.
    pub position: usize,
    /// The column's type.
    pub r#type: KeyType,
    /// Whether reading the rows of one key involves no other rows.
    #[serde(default)]
    pub has_local_reads: bool,
    /// Whether writing the rows of one key involves no other rows.
    #[serde(default)]
    pub has_local_writes: bool,
    /// Whether any table has a deferrable constraint. Earlier releases accept new fields only in a key.
    #[serde(default)]
    pub has_deferrable_checks: bool,
}
