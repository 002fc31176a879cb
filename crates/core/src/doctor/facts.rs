//! The observations that the rules examine.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::certificates::CertificateStatus;
use crate::configuration::Rollback;
use crate::ids::NodeId;
use crate::zone::Zone;

/// The observations of all members.
#[derive(Clone, Debug, Default)]
pub struct ClusterFacts {
    /// The members that responded.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The other members, each with its error.
    pub unreachable: BTreeMap<NodeId, String>,
    /// The offset of each clock from that of the examining node, less the measurement error.
    pub clock_offsets_ms: BTreeMap<NodeId, u64>,
    /// The zone of each voting member.
    pub zones: BTreeMap<NodeId, Option<Zone>>,
    /// Whether automatic failover is paused.
    pub paused: bool,
    /// Whether a rotation of the CA is unfinished.
    pub rotates_ca: bool,
    /// The automatic rollback that changed the configuration last.
    pub rollback: Option<Rollback>,
}

/// The facts that an agent reports about its node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFacts {
    /// `node.development`.
    pub development: bool,
    /// `tls.required`.
    pub tls_required: bool,
    /// The certificates. Agents of earlier releases do not report them.
    pub certificates: Option<CertificateStatus>,
    /// Whether commits at the write endpoint wait for a quorum.
    pub synchronous: bool,
    /// Whether `router.without_majority` permits writes.
    pub writes_without_majority: bool,
    /// `router.pool_size`.
    pub pool_size: u64,
    /// `router.clients_max`.
    pub clients_max: u64,
    /// `replication.clock_skew_max_ms`.
    pub clock_skew_max_ms: u64,
    /// The agent's limit of open files, if it has one.
    pub open_files_max: Option<u64>,
    /// The limit that `router.clients_max` requires. Agents of earlier releases do not report it.
    pub open_files_needed: Option<u64>,
    /// The free share of the file system that holds the node directory.
    pub disk_free_percent: Option<u64>,
    /// The directories that an automatic reseed has kept.
    pub retained_directories: Vec<String>,
    /// The keys whose changes await a restart.
    pub pending_restart: Vec<String>,
    /// The problems with the node's configuration.
    pub configuration_problems: Vec<String>,
    /// The warnings about `postgres.hba` and `router.hba`.
    pub host_rule_warnings: Vec<String>,
    /// The other warnings of the node, such as a failing WAL archive.
    pub warnings: Vec<String>,
    /// The checks and other expressions whose results can differ between nodes, and the databases that could not be
    /// searched for them.
    pub unstable_expressions: Vec<String>,
    /// The server, if it could be queried.
    pub server: Option<ServerFacts>,
    /// The backups.
    pub backup: BackupFacts,
}

/// A PostgreSQL server and its host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerFacts {
    /// Identifies the running kernel. Containers on one host have the same value.
    pub host: Option<String>,
    /// The memory of the host.
    pub host_memory_mb: Option<u64>,
    /// The memory limit of the server's container.
    pub memory_limit_mb: Option<u64>,
    /// `shared_buffers`.
    pub shared_buffers_mb: u64,
    /// `effective_cache_size`.
    pub effective_cache_mb: u64,
    /// `work_mem`.
    pub work_mem_mb: u64,
    /// `max_connections`.
    pub max_connections: u64,
    /// The parameters that protect data and are turned off.
    pub disabled_safeguards: Vec<String>,
    /// The owner of the database, if that role has the default password.
    pub default_password_role: Option<String>,
    /// Whether a rule of `pg_hba.conf` admits remote clients without authentication.
    pub trusts_network: bool,
    /// The transaction ID ages. Agents of earlier releases do not report them.
    pub xid_ages: XidAges,
}

/// The ages of a server's oldest transaction IDs, in transactions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct XidAges {
    /// The database with the oldest unfrozen transaction ID.
    pub database: String,
    /// The age of its `datfrozenxid`.
    pub database_age: i64,
    /// The replication slot that retains the oldest transaction ID.
    pub slot: Option<String>,
    /// The age of its `xmin` or `catalog_xmin`.
    pub slot_age: i64,
    /// `autovacuum_freeze_max_age`.
    pub freeze_max_age: i64,
}

/// The backup status that one node reports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupFacts {
    /// `backup.store`.
    pub store: String,
    /// Why the store could not be read.
    pub error: Option<String>,
    /// Whether the store is on the file system of the node directory.
    pub on_data_disk: bool,
    /// The fingerprint of the encryption key, if there is one.
    pub key: Option<String>,
    /// The interval between scheduled backups; 0 if there are none.
    pub every_hours: u64,
    /// The age of the newest backup.
    pub age_hours: Option<u64>,
    /// Whether the most recent restore test succeeded, if there was one.
    pub restore_tested: Option<bool>,
}
