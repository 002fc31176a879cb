//! The replication settings: the section `[replication]` of the agent's configuration file.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use synapsedb_core::durability::{Class, OnLostQuorum};
use synapsedb_core::ids::NodeId;
use synapsedb_spool as spool;

/// Delays the first background comparisons of an additional database. Test suites drop most of their databases sooner.
pub const ADDITIONAL_DATABASE_DELAY: Duration = Duration::from_secs(10);

/// The limits of replication.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The directory of the spools, with one subdirectory per origin and incarnation.
    pub spool_dir: PathBuf,
    /// The limits of each spool.
    pub spool: spool::Config,
    /// The durability settings, which determine what commits wait for.
    pub durability: DurabilityConfig,
    /// How often the spool is synced and the slot is confirmed while no commit is waiting.
    pub sync_interval_ms: u64,
    /// How long the transactions of a busy stream (500 per second or more) may accumulate before they are read as a
    /// batch, which trades lag for CPU time. At most 5 ms without CPU contention; 0 reads every message immediately.
    pub gather_max_ms: u64,
    /// The server streams a transaction to the agent before its commit once the decoded changes of all open
    /// transactions exceed this size. 0 disables streaming.
    pub streaming_threshold_bytes: u64,
    /// Without streaming: the memory that the server may use for large transactions before it spills them to disk
    /// (`logical_decoding_work_mem` of the publisher's stream); 0 keeps the server's setting.
    pub decode_memory_bytes: u64,
    /// The memory for the commits, deletes and unique values that some member has not seen yet. The rest is kept in a
    /// temporary file in the spool directory.
    pub history_memory_bytes: usize,
    /// How many transactions may be in flight to the local server before the apply worker waits for the first.
    pub apply_window: usize,
    /// How many bytes of statements may be in flight before the apply worker waits.
    pub apply_window_bytes: usize,
    /// The maximum number of rows in one bulk INSERT.
    pub apply_batch_rows: usize,
    /// A large transaction of inserts is applied during its transfer. If the transfer stalls this long, the worker
    /// rolls back to release its locks, and waits for the rest. With 0, only complete transactions are applied.
    pub apply_open_pause_ms: u64,
    /// The maximum number of consecutive small transactions of one origin that are applied as one local transaction; 1
    /// disables grouping. See decision 024.
    pub apply_group_max: usize,
    /// How long such a group waits for a lock; then its transactions are applied one by one, with
    /// [`Config::lock_timeout_ms`].
    pub apply_group_lock_timeout_ms: u64,
    /// The maximum number of sessions that prefetch pages for one apply worker; 0 disables prefetching.
    pub prefetch_sessions_max: usize,
    /// The maximum number of parallel apply workers for each origin and database. 0 or 1 disables parallel
    /// apply. See decision 087.
    pub parallel_apply_workers_max: usize,
    /// For tests: uses parallel apply workers even without a backlog.
    pub parallel_apply_force: bool,
    /// How far a peer's clock may be ahead before its transactions are held back with an alarm.
    pub clock_skew_max_ms: u64,
    /// How often the probe row is written: the resolution of the lag in seconds.
    pub probe_interval_ms: u64,
    /// How long an additional database must be unused before its replication is suspended.
    pub database_idle_ms: u64,
    /// How many remote inserts are tracked until the local WAL is decoded past them. Beyond this limit, a local delete
    /// is checked against the table instead.
    pub arrivals_max: usize,
    /// The conflict history is retained for a quarantined change until it is applied or skipped, up to this many writes
    /// and while no spool exceeds half of its limit. A retry after that is resolved by last-write-wins.
    pub quarantine_remembered_max: usize,
    /// How long an apply worker that finds a row missing waits for the local WAL to be decoded.
    pub decode_wait_max_ms: u64,
    /// How long applying a single row may take before it is quarantined. A user's trigger or function may never return.
    pub row_timeout_ms: u64,
    /// How many concurrently deleted parent rows of one foreign key are checked individually. Beyond this limit, the
    /// whole child table is scanned.
    pub foreign_key_parents_max: usize,
    /// How long an apply worker waits for a lock before it retries the transaction.
    pub lock_timeout_ms: u64,
    /// How long a client's transaction may delay replicated DDL or a `TRUNCATE` before it is canceled; 0 for no limit.
    pub ddl_delay_max_ms: u64,
    /// Like [`Config::ddl_delay_max_ms`], for a transaction of `pg_dump`.
    pub ddl_dump_delay_max_ms: u64,
    /// The longest delay that flow control adds to a commit; 0 disables it.
    pub flow_control_delay_max_ms: u64,
    /// How long a vote on a global transaction may make no progress.
    pub vote_timeout_ms: u64,
    /// How long a former primary delays reverting its orphans for prepared transactions; then it rolls them back.
    pub prepared_timeout_ms: u64,
    /// Whether a former primary with orphaned DDL is reseeded automatically if that loses no data.
    pub auto_reseed: bool,
    /// The maximum number of rows in `synapsedb.conflict`.
    pub conflict_rows_max: u64,
    /// Days for which rows of `synapsedb.conflict` are kept.
    pub conflict_keep_days: u32,
    /// How long a spool stream may be silent before it is reopened.
    pub stream_timeout_ms: u64,
    /// The initial and the maximum delay before a failed operation is retried.
    pub retry_min_ms: u64,
    /// See [`Config::retry_min_ms`].
    pub retry_max_ms: u64,
    /// Sequences step by this multiple of their increment, so that the nodes' values never collide. It must be at least
    /// the number of nodes, and cannot be changed later.
    pub sequence_stride: u16,
    /// How many recent commit markers are retained to determine the outcome of interrupted commits.
    pub outcomes_max: usize,
    /// How long each marker is retained.
    pub outcomes_keep_ms: u64,
    /// The limits of verification.
    pub verify: VerifyConfig,
    /// An obsolete setting of parallel apply, which is accepted and ignored. See decision 023.
    #[serde(skip_serializing)]
    pub apply_workers: Option<u64>,
    /// See [`Config::apply_workers`].
    #[serde(skip_serializing)]
    pub apply_worker_min_rows: Option<u64>,
    /// See [`Config::apply_workers`].
    #[serde(skip_serializing)]
    pub apply_worker_claims_max: Option<u64>,
    /// See [`Config::apply_workers`].
    #[serde(skip_serializing)]
    pub apply_worker_lock_timeout_ms: Option<u64>,
    /// See [`Config::apply_workers`].
    #[serde(skip_serializing)]
    pub apply_worker_yield_ms: Option<u64>,
    /// See [`Config::apply_workers`].
    #[serde(skip_serializing)]
    pub apply_ahead_transactions_max: Option<u64>,
    /// See [`Config::apply_workers`].
    #[serde(skip_serializing)]
    pub apply_ahead_bytes_max: Option<u64>,
}

impl Config {
    /// The obsolete keys that are set.
    pub fn without_effect(&self) -> Vec<&'static str> {
        let keys = [
            ("apply_workers", self.apply_workers),
            ("apply_worker_min_rows", self.apply_worker_min_rows),
            ("apply_worker_claims_max", self.apply_worker_claims_max),
            ("apply_worker_lock_timeout_ms", self.apply_worker_lock_timeout_ms),
            ("apply_worker_yield_ms", self.apply_worker_yield_ms),
            ("apply_ahead_transactions_max", self.apply_ahead_transactions_max),
            ("apply_ahead_bytes_max", self.apply_ahead_bytes_max),
        ];
        keys.into_iter().filter(|(_, given)| given.is_some()).map(|(key, _)| key).collect()
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            spool_dir: PathBuf::new(),
            spool: spool::Config::default(),
            durability: DurabilityConfig::default(),
            sync_interval_ms: 200,
            gather_max_ms: 20,
            streaming_threshold_bytes: 8 << 20,
            decode_memory_bytes: 256 << 20,
            history_memory_bytes: 32 << 20,
            apply_window: 256,
            apply_window_bytes: 1 << 20,
            apply_batch_rows: 1000,
            apply_open_pause_ms: 1000,
            apply_group_max: 32,
            apply_group_lock_timeout_ms: 20,
            prefetch_sessions_max: 24,
            parallel_apply_workers_max: 16,
            parallel_apply_force: false,
            clock_skew_max_ms: 500,
            arrivals_max: 200_000,
            quarantine_remembered_max: 1_000_000,
            decode_wait_max_ms: 5000,
            row_timeout_ms: 30_000,
            foreign_key_parents_max: 10_000,
            lock_timeout_ms: 10_000,
            ddl_delay_max_ms: 4_000,
            ddl_dump_delay_max_ms: 3_600_000,
            flow_control_delay_max_ms: 1_000,
            vote_timeout_ms: 5_000,
            prepared_timeout_ms: 3_600_000,
            auto_reseed: true,
            conflict_rows_max: 100_000,
            conflict_keep_days: 30,
            probe_interval_ms: 2000,
            database_idle_ms: 60_000,
            stream_timeout_ms: 5000,
            retry_min_ms: 50,
            retry_max_ms: 2000,
            sequence_stride: NodeId::SLOTS,
            outcomes_max: 131_072,
            outcomes_keep_ms: 120_000,
            verify: VerifyConfig::default(),
            apply_workers: None,
            apply_worker_min_rows: None,
            apply_worker_claims_max: None,
            apply_worker_lock_timeout_ms: None,
            apply_worker_yield_ms: None,
            apply_ahead_transactions_max: None,
            apply_ahead_bytes_max: None,
        }
    }
}

/// The durability settings, which determine what commits wait for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DurabilityConfig {
    /// The default class of sessions: `local`, `quorum` or `applied`.
    pub class: Class,
    /// The default class at the write and split endpoints, if it is stronger than `class`.
    pub endpoint_class: Option<Class>,
    /// How many members, this one among them, must have a commit; 0 means a majority of the members.
    pub members: u16,
    /// The behavior while too few members respond: `block` (commits wait) or `degrade` (commits use class `local`).
    /// By default, only a cluster that has never had more than two members degrades.
    pub on_lost_quorum: Option<OnLostQuorum>,
    /// How long a commit waits, or members are missing, until the quorum counts as lost.
    pub degrade_after_ms: u64,
    /// How long the locks of a waiting commit of class `applied` may block a peer's transaction. The commit then
    /// completes in class `quorum`, because two nodes could otherwise wait for each other.
    pub applied_wait_max_ms: u64,
}

impl DurabilityConfig {
    /// The default class at the write and split endpoints.
    pub fn class_at_endpoints(&self) -> Class {
        self.endpoint_class.map_or(self.class, |class| class.max(self.class))
    }
}

impl Default for DurabilityConfig {
    fn default() -> Self {
        Self {
            class: Class::Quorum,
            endpoint_class: None,
            members: 0,
            on_lost_quorum: None,
            degrade_after_ms: 10_000,
            applied_wait_max_ms: 1_000,
        }
    }
}

/// The limits of a comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyConfig {
    /// The number of rows in a range that is compared by one hash.
    pub rows_per_range: u64,
    /// A differing range is split until it has at most this many rows, which are then compared individually.
    pub rows_listed_max: u64,
    /// How many differing rows are rechecked together.
    pub suspects_max: usize,
    /// How many differing rows of a table are listed; the others are only counted.
    pub differences_max: usize,
    /// The pause after each range.
    pub pause_ms: u64,
    /// How long one statement of a comparison may take on a node.
    pub statement_timeout_ms: u64,
    /// How long a node may take to apply the other nodes' commits, or to make progress with them.
    pub barrier_timeout_ms: u64,
    /// How many rechecks must have the same result before a row is reported as different.
    pub confirmations: usize,
    /// After how many checks a row that keeps changing is skipped.
    pub looks_max: usize,
    /// How many results of comparisons are retained.
    pub jobs_max: usize,
    /// The share of the time that background verification may use, in percent. 0 disables the passes.
    pub background_percent: u64,
    /// The minimum time between two passes.
    pub background_interval_ms: u64,
}

impl Default for VerifyConfig {
    fn default() -> Self {
        Self {
            rows_per_range: 10_000,
            rows_listed_max: 100,
            suspects_max: 1000,
            differences_max: 1000,
            pause_ms: 5,
            statement_timeout_ms: 60_000,
            barrier_timeout_ms: 10_000,
            confirmations: 2,
            looks_max: 10,
            jobs_max: 16,
            background_percent: 1,
            background_interval_ms: 30_000,
        }
    }
}
