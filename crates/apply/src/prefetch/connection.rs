//! A read-only session that runs lookups.

use std::collections::HashMap;
use std::sync::Arc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::extra_sessions::SessionPermit;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Statement};

use super::batch::Batch;

const SETTINGS: &[(&str, &str)] = &[
    ("default_transaction_read_only", "on"),
    // These limit how long DDL can wait for a lookup.
    ("lock_timeout", "1ms"),
    ("statement_timeout", "500ms"),
    ("idle_in_transaction_session_timeout", "1s"),
    // Otherwise the planner could evaluate the functions in checks and partition keys.
    ("constraint_exclusion", "off"),
    // A statement is planned only in the transaction that has checked its guard.
    ("plan_cache_mode", "force_generic_plan"),
    // Keeps login event triggers from firing.
    ("session_replication_role", "replica"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("max_parallel_workers_per_gather", "0"),
    ("log_min_messages", "fatal"),
];

/// The prepared statements of a session are closed when they reach this number.
const STATEMENTS_MAX: usize = 256;

/// An open session and its share of the node's budget.
pub(super) struct Connection {
    recent: Arc<RecentWrites>,
    client: Client,
    statements: HashMap<String, Statement>,
    _permit: SessionPermit,
}

impl Connection {
    pub(super) async fn open(
        recent: Arc<RecentWrites>,
        origin: NodeId,
        permit: SessionPermit,
    ) -> synapsedb_pg::Result<Self> {
        let client = recent.node.sql_with(&format!("prefetch {origin}"), SETTINGS).await?;
        recent.node.metrics.prefetch_sessions.inc();
        Ok(Self { recent, client, statements: HashMap::new(), _permit: permit })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Looks up the keys of a batch.
    pub(super) async fn run(&mut self, batch: &Batch) -> Result<(), Error> {
        let arrays: Vec<_> =
            batch.arrays.iter().map(|array| array as &(dyn ToSql + Sync)).collect();
        // A statement that fails is not kept: it may have passed its guard without being planned.
        if let Some((sql, statement)) = self.statements.remove_entry(&batch.lookup.sql) {
            self.client.execute(&statement, &arrays).await?;
            self.statements.insert(sql, statement);
            return Ok(());
        }
        if self.statements.len() >= STATEMENTS_MAX {
            self.statements.clear();
        }
        // The guard's lock must be held until the statement has been planned, which binding does.
        let transaction = self.client.transaction().await?;
        let statement = transaction.prepare_typed(&batch.lookup.sql, &batch.lookup.types).await?;
        drop(transaction.bind(&statement, &arrays).await?);
        transaction.commit().await?;
        self.client.execute(&statement, &arrays).await?;
        self.statements.insert(batch.lookup.sql.clone(), statement);
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.recent.node.metrics.prefetch_sessions.dec();
    }
}
