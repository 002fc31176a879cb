//! Multi-master replication: decodes the local WAL once, spools it, serves it to the peers, and applies the peers'
//! transactions exactly once.
//!
//! **Runs on:** every node. **Invariant:** every transaction is applied exactly once, in its origin's commit order, and
//! only after every transaction that it had seen. Progress is committed in the same transaction as the rows.
//!
//! This crate assembles and runs the parts for each database. The path of a row: local WAL → [`synapsedb_publisher`] →
//! [`synapsedb_spool`] → (mTLS) → the peer's spool of this origin → [`synapsedb_apply`]. Every node stores the spools
//! of all origins, so a peer can forward the transactions of a failed origin.
//!
//! **Layers:** `installed` · `lifecycle` · `trimming` · `wal_entries` ← `monitoring` ← `orphans` ← `task` ←
//! `instance` · `wal_scanner` ← `databases` · `offline` ← `backlog`

pub mod backlog;
pub mod databases;
pub mod installed;
mod instance;
mod lifecycle;
mod monitoring;
pub mod offline;
mod orphans;
mod task;
mod trimming;
pub mod wal_entries;
pub mod wal_scanner;

use anyhow::Result;
use synapsedb_cluster::component::Component;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_replica::installation::InternalSchema;
use synapsedb_replica::this_node::scope::Scope;
use synapsedb_replica::this_node::user_writes::UserWrites;

pub use lifecycle::{removal, reseed, seed, upgrade};
pub use monitoring::Handle;
pub use monitoring::orphan_periods::{OrphanPeriod, WalPoint};
pub use synapsedb_replica::config::{ADDITIONAL_DATABASE_DELAY, Config, DurabilityConfig};
pub use synapsedb_replica::global::read_leases::READ_LEASE;
pub use synapsedb_replica::terms::Verdict;
pub use synapsedb_replica::terms::limit::Pause as ApplyPause;
pub use synapsedb_replica::this_node::clock::sql_time;
pub use synapsedb_replica::this_node::user_writes::WriteWatch;
pub use synapsedb_verification::obsolete::SchemaComparison;

/// Creates the component.
///
/// # Errors
/// The spool directory cannot be created, or the local spool is corrupt or belongs to another cluster.
pub fn new(
    config: Config,
    schema: &'static InternalSchema,
    cluster: &ClusterHandles,
    postgres: postgres::Handle,
) -> Result<Component<Handle>> {
    let scope = Scope::main(&config.spool_dir);
    instance::create(config, schema, cluster, postgres, scope, UserWrites::default())
}
