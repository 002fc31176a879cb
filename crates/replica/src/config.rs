//! The replication settings: the section `[replication]` of the agent's configuration file.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use synapsedb_core::durability::{Class, OnLostQuorum};
use synapsedb_core::ids::NodeId;
use synapsedb_spool as spool;

/// The limits of replication.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Where the spools lie; one directory per origin and incarnation.
    pub spool_dir: PathBuf,
    /// The limits of each spool.
    pub spool: spool::Config,
    /// What commits wait for.
    pub durability: DurabilityConfig,
    /// How often written spool is made durable and the slot is confirmed, unless somebody waits for it.
    pub sync_interval_ms: u64,
    /// How long the transactions of a busy stream (500 per second and more) may gather before they are read together,
    /// which is that much of lag for a good part of their cost. No longer than 5 ms while processors are free; 0 reads
    /// every message at once.
    pub gather_max_ms: u64,
    /// The server streams a transaction to the agent before its commit once the decoded changes of all open
    /// transactions exceed this size. 0 disables streaming.
    pub streaming_threshold_bytes: u64,
    /// Without streaming: the memory in which the server may collect large transactions before it writes them to its
    /// disk (`logical_decoding_work_mem` of the publisher's stream); 0 leaves its own setting.
    pub decode_memory_bytes: u64,
    /// The memory for the commits, deletes and unique values that some member has not seen yet. The rest is kept in a
    /// temporary file in the spool directory.
    pub history_memory_bytes: usize,
    /// Transactions in flight to the local server before the applier waits for the first of them.
    pub apply_window: usize,
    /// Bytes of statements in flight before the applier waits.
    pub apply_window_bytes: usize,
    /// Rows that one bulk INSERT carries at most.
    pub apply_batch_rows: usize,
    /// A large transaction that inserts rows is applied while it still comes. So long it may stand still then, with its
    /// locks held, before it is taken back and waited for; 0 begins none before it is here as a whole.
    pub apply_open_pause_ms: u64,
    /// Consecutive small transactions of one origin that are applied as one local transaction at most; 1 applies each
    /// by itself. See decision 024.
    pub apply_group_max: usize,
    /// How long such a group waits for a lock; then its transactions are applied one by one, with
    /// [`Config::lock_timeout_ms`].
    pub apply_group_lock_timeout_ms: u64,
    /// How far a peer's clock may be ahead before its transactions are held back with an alarm.
    pub clock_skew_max_ms: u64,
    /// How often the probe row is written: the resolution of the lag in seconds.
    pub probe_interval_ms: u64,
    /// How long an additional database must be unused before its replication is suspended.
    pub database_idle_ms: u64,
    /// Rows inserted by other nodes that are remembered until the own WAL is decoded past them; beyond it, a local
    /// delete looks at the table instead.
    pub arrivals_max: usize,
    /// What a change in quarantine met is remembered, with all that was written since, until it is applied or given up:
    /// at most so many writes, and as long as no spool is larger than half of its limit. A change that is tried again
    /// after that is settled by the later row.
    pub quarantine_remembered_max: usize,
    /// How long an applier that meets a missing row waits for the own WAL to be decoded.
    pub decode_wait_max_ms: u64,
    /// How long a single row may take to be applied (a trigger or function of the user's may never end): then it is
    /// quarantined.
    pub row_timeout_ms: u64,
    /// Parents of one foreign key that went while children of it were written elsewhere: so many are looked up one by
    /// one, beyond it the whole table is looked at.
    pub foreign_key_parents_max: usize,
    /// How long an applier waits for a lock; then it tries the transaction again.
    pub lock_timeout_ms: u64,
    /// How long a client's transaction may delay replicated DDL or a `TRUNCATE` before it is canceled; 0 for no limit.
    pub ddl_delay_max_ms: u64,
    /// The same for `pg_dump`.
    pub ddl_dump_delay_max_ms: u64,
    /// The longest delay that flow control adds to a commit; 0 disables it.
    pub flow_control_delay_max_ms: u64,
    /// How long a vote on a global transaction may make no progress.
    pub vote_timeout_ms: u64,
    /// How long a former primary delays reverting its orphans for prepared transactions; then it rolls them back.
    pub prepared_timeout_ms: u64,
    /// Rows of `synapsedb.conflict` that are kept at most.
    pub conflict_rows_max: u64,
    /// Days for which rows of `synapsedb.conflict` are kept.
    pub conflict_keep_days: u32,
    /// How long a spool stream may be silent before it is opened anew.
    pub stream_timeout_ms: u64,
    /// The first and the longest wait before something that failed is tried again.
    pub retry_min_ms: u64,
    /// See [`Config::retry_min_ms`].
    pub retry_max_ms: u64,
    /// Sequences step by this many times their increment, so that the nodes' values never meet. At least the number
    /// of nodes; it cannot be changed later.
    pub sequence_stride: u16,
    /// Interrupted commits of routers are looked up among so many transactions that committed last.
    pub outcomes_max: usize,
    /// How long each of them is remembered.
    pub outcomes_keep_ms: u64,
    /// The limits of comparing the nodes.
    pub verify: VerifyConfig,
    /// What earlier releases were told of workers, which there are none of any more: see decision 023.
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
    /// The keys that were given and do nothing any more.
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

/// What commits wait for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DurabilityConfig {
    /// The class of sessions that choose none: `local`, `quorum` or `applied`.
    pub class: Class,
    /// The class of sessions of the write and split endpoints that choose none, if it is stronger than `class`. It
    /// applies while the cluster has three or more members and takes no writes without a majority.
    pub endpoint_class: Class,
    /// How many members, this one among them, must have a commit; 0 means a majority of the members.
    pub members: u16,
    /// What happens while too few members answer: `block` (commits wait) or `degrade` (the class is `local` meanwhile).
    pub on_lost_quorum: OnLostQuorum,
    /// How long a commit waits, or members are missing, until the quorum counts as lost.
    pub degrade_after_ms: u64,
    /// How long a commit of class `applied` may keep a peer's transaction from being applied here, by a lock that it
    /// holds while it waits. Then it is released in class `quorum`: else two nodes would wait for each other.
    pub applied_wait_max_ms: u64,
}

impl Default for DurabilityConfig {
    fn default() -> Self {
        Self {
            class: Class::Local,
            endpoint_class: Class::Local,
            members: 0,
            on_lost_quorum: OnLostQuorum::Block,
            degrade_after_ms: 10_000,
            applied_wait_max_ms: 1_000,
        }
    }
}

/// The limits of a comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyConfig {
    /// Rows of a range whose hash is compared at once.
    pub rows_per_range: u64,
    /// A range that differs is cut until it has no more rows than this; they are compared one by one.
    pub rows_listed_max: u64,
    /// Rows that differ and are looked at again together.
    pub suspects_max: usize,
    /// Differing rows of a table that are named; the others are counted.
    pub differences_max: usize,
    /// The rest after every range.
    pub pause_ms: u64,
    /// How long one statement of a comparison may take on a node.
    pub statement_timeout_ms: u64,
    /// How long a node may take to apply what the others had committed, or to come nearer to it.
    pub barrier_timeout_ms: u64,
    /// How many looks after the first must show the very same before a row differs.
    pub confirmations: usize,
    /// After how many looks a row that keeps changing is left alone.
    pub looks_max: usize,
    /// Comparisons whose results are kept.
    pub jobs_max: usize,
    /// The share of the time that background verification may use, in percent. With 0, only suspect tables are read.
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
