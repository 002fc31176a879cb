//! The interface through which the router uses additional databases.

use std::sync::Arc;

use anyhow::Result;
use futures_util::future::BoxFuture;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::statement::DatabaseCommand;

use crate::replication_service::ReplicationService;
use crate::transaction_service::TransactionService;

/// The additional databases. The methods may be called from any thread and any executor.
pub trait DatabaseService: Send + Sync {
    /// The additional database with this name.
    fn find(&self, name: &str) -> Option<Arc<dyn AdditionalDatabase>>;

    /// Whether the database is known not to be replicated.
    fn is_local(&self, name: &str) -> bool;

    /// Closes the agent's sessions on `node` that would make PostgreSQL reject a command of `role`.
    fn prepare(
        &self,
        node: NodeId,
        role: &str,
        command: &DatabaseCommand,
    ) -> BoxFuture<'_, Result<()>>;

    /// Reopens them, and waits until the effect of the command, if any, has reached all running nodes.
    fn complete(&self, node: NodeId, command: DatabaseCommand) -> BoxFuture<'_, Result<()>>;
}

/// One additional database. The queries of [`ReplicationService`] resume its replication if necessary.
pub trait AdditionalDatabase: ReplicationService {
    /// Its identifier.
    fn id(&self) -> DatabaseId;

    /// Records that a client may write. Returns whether the client should wait for [`Self::resume`] first.
    fn note_use(&self) -> bool;

    /// Waits for a limited time until its replication runs.
    fn resume(&self) -> BoxFuture<'_, ()>;

    /// Resumes its replication, and returns its coordinator of global transactions.
    fn transactions(&self) -> BoxFuture<'_, Option<Arc<dyn TransactionService>>>;
}
