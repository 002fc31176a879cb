//! Multi-master replication: decodes the local WAL once, spools it, serves it to the peers, and applies the peers'
//! transactions exactly once.
//!
//! **Runs on:** every node. **Invariant:** every transaction is applied exactly once, in its origin's commit order, and
//! only after every transaction that it had seen. Progress is committed in the same transaction as the rows.
//!
//! The path of a row: local WAL → [`publish`] → own [`spool`] → [`stream`] → (mTLS) → the peer's spool of this origin →
//! [`apply`]. Every node stores the spools of all origins, so a peer can forward the transactions of a failed origin.
//!
//! **Layers:** `spool` · `placement` · `user_message` · `wal_entries` · `writer_settings` ← `config` ←
//! `ddl` · `this_node` ← `global` ← `terms` ← `recent` ← `durability` ← `lifecycle` ←
//! `publish` · `stream` · `apply` ← `repair` · `replay` ← `two_phase` ← `monitoring` ← `orphans` ← `task` ←
//! `instance` · `wal_scanner` ← `databases` · `offline`

mod apply;
mod config;
pub mod databases;
mod ddl;
mod durability;
mod global;
mod instance;
mod lifecycle;
mod monitoring;
pub mod offline;
mod orphans;
mod placement;
mod publish;
mod recent;
mod repair;
mod replay;
pub mod spool;
mod stream;
mod task;
mod terms;
mod this_node;
mod two_phase;
mod user_message;
pub mod wal_entries;
pub mod wal_scanner;
mod writer_settings;

use anyhow::Result;
use synapsedb_cluster::component::Component;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;

use this_node::scope::Scope;
use this_node::user_writes::UserWrites;

pub use config::{Config, DurabilityConfig};
pub use lifecycle::{installation, seed, upgrade};
pub use monitoring::Handle;
pub use monitoring::orphan_periods::{OrphanPeriod, WalPoint};
pub use repair::obsolete::SchemaComparison;
pub use terms::Verdict;
pub use this_node::clock::sql_time;
pub use this_node::user_writes::WriteWatch;

/// Makes the component.
///
/// # Errors
/// The spool directory cannot be made, or this node's own spool is corrupt or of another cluster.
pub fn new(
    config: Config,
    cluster: &ClusterHandles,
    postgres: postgres::Handle,
) -> Result<Component<Handle>> {
    let scope = Scope::main(&config.spool_dir);
    instance::create(config, cluster, postgres, scope, UserWrites::default())
}
