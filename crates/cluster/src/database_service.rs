//! The interface through which the router uses additional databases.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::database::lag::NodeLags;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::statement::DatabaseCommand;

use crate::replication_service::ReplicationService;
use crate::transaction_service::TransactionService;

/// Whether a client may run statements in a database other than the main database.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// The database's commits wait for their durability class.
    Replicated,
    /// The database is not meant to be replicated.
    Local,
    /// The database's replication has not been set up, for this reason. Its commits would not wait for other nodes.
    Unreplicated(String),
    /// The database's replication cannot be resumed because of this limit.
    Full(String),
}

/// A database whose owner, privileges or settings may have changes that no quorum has yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct AlteredDatabase {
    /// Its name.
    pub name: String,
    /// The agent cannot connect to it, and so cannot publish the changes on request.
    pub refuses_connections: bool,
}

/// The additional databases. The methods may be called from any thread and any executor.
pub trait DatabaseService: Send + Sync {
    /// The additional database with this name.
    fn find(&self, name: &str) -> Option<Arc<dyn AdditionalDatabase>>;

    /// Whether the database is known not to be replicated.
    fn is_local(&self, name: &str) -> bool;

    /// The replication lag by database name, for each additional database that is active or in which a node is stale.
    fn lags(&self) -> Arc<BTreeMap<String, NodeLags>>;

    /// Waits for a limited time until a new or suspended database on `node` is replicated.
    fn admit(&self, node: NodeId, name: &str) -> BoxFuture<'_, Admission>;

    /// The databases that have been altered on `node`.
    fn altered(&self, node: NodeId) -> BoxFuture<'_, Result<Vec<AlteredDatabase>>>;

    /// Closes the agent's sessions on `node` that would make PostgreSQL reject a command of `role`.
    fn prepare(
        &self,
        node: NodeId,
        role: &str,
        command: &DatabaseCommand,
    ) -> BoxFuture<'_, Result<()>>;

    /// Reopens the agent's sessions, and waits until the effect of the command, if any, has reached all running nodes.
    fn complete(&self, node: NodeId, command: DatabaseCommand) -> BoxFuture<'_, Result<()>>;
}

/// One additional database. The queries of [`ReplicationService`] resume its replication if necessary.
pub trait AdditionalDatabase: ReplicationService {
    /// The database's identifier.
    fn id(&self) -> DatabaseId;

    /// Records that a client may write. Returns whether the client should wait for [`DatabaseService::admit`] first.
    fn note_use(&self) -> bool;

    /// Waits for a limited time until this node has the database's initial contents. Until then, logins are refused.
    fn await_contents(&self) -> BoxFuture<'_, ()>;

    /// Resumes the database's replication, and returns the database's coordinator of global transactions.
    fn transactions(&self) -> BoxFuture<'_, Option<Arc<dyn TransactionService>>>;
}
