//! The metrics of replication.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::activity::UnreplicatedObjects;

/// The labels of the conflict counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ConflictLabels {
    kind: &'static str,
    table: String,
}

/// The counters of this component.
#[derive(Clone, Default)]
#[expect(missing_docs, reason = "the help texts in `register` describe the fields")]
pub struct Metrics {
    pub published_transactions: Counter,
    pub spool_syncs: Counter,
    pub position_flushes: Counter,
    pub stream_messages: Counter,
    pub served_bytes: Counter,
    pub fetched_bytes: Counter,
    applied_transactions: Counter,
    ineffective_rows: Counter,
    pub applied_ddl: Counter,
    pub apply_failures: Counter,
    pub clock_skew_waits: Counter,
    pub quarantined_rows: Counter,
    pub slow_transactions: Counter,
    pub early_transactions: Counter,
    pub streamed_transactions: Counter,
    pub prefetched_keys: Counter,
    pub prefetch_failures: Counter,
    pub prefetch_sessions: Gauge,
    pub parallel_transactions: Counter,
    pub parallel_fallbacks: Counter,
    pub parallel_workers: Gauge,
    /// In seconds.
    pub gather: Gauge<f64, AtomicU64>,
    conflicts: Family<ConflictLabels, Counter>,
    pub unresolved_orphans: Gauge,
    pub kept_rows: Gauge,
    pub sequence_overruns: Counter,
    remembered_writes: Gauge,
    pub incomplete: Gauge,
    quarantined_changes: Gauge,
    large_objects: Gauge,
    unlogged_tables: Gauge,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let mut add = |name: &str, help: &str, counter: &Counter| {
            registry.register(format!("synapsedb_replication_{name}"), help, counter.clone());
        };
        add(
            "published_transactions",
            "Local transactions spooled for the peers",
            &metrics.published_transactions,
        );
        add("spool_syncs", "Syncs of spools to disk", &metrics.spool_syncs);
        add("position_flushes", "WAL flushes for shard owners", &metrics.position_flushes);
        add(
            "stream_messages",
            "Batches of transactions, acknowledgments and keepalives sent to peers",
            &metrics.stream_messages,
        );
        add("served_bytes", "Bytes of spool sent to peers", &metrics.served_bytes);
        add("fetched_bytes", "Bytes of spool received from peers", &metrics.fetched_bytes);
        add(
            "applied_transactions",
            "Transactions of other nodes applied here",
            &metrics.applied_transactions,
        );
        add(
            "ineffective_rows",
            "Remote rows that changed nothing here: a newer local row won, or the row was gone",
            &metrics.ineffective_rows,
        );
        add("applied_ddl", "DDL statements of other nodes run here", &metrics.applied_ddl);
        add(
            "apply_failures",
            "Times a transaction could not be applied and is tried again",
            &metrics.apply_failures,
        );
        add(
            "clock_skew_waits",
            "Times a transaction waited for a clock that is too far off",
            &metrics.clock_skew_waits,
        );
        add(
            "quarantined_rows",
            "Rows and statements that could not be applied and wait in synapsedb.quarantine",
            &metrics.quarantined_rows,
        );
        add(
            "slow_transactions",
            "Transactions that were applied row by row, since they met other writes",
            &metrics.slow_transactions,
        );
        add(
            "early_transactions",
            "Transactions of other nodes whose first rows were applied here while the rest still came",
            &metrics.early_transactions,
        );
        add(
            "streamed_transactions",
            "Large transactions that the server streamed to the agent before their commit",
            &metrics.streamed_transactions,
        );
        for name in ["worker_transactions", "worker_refusals"] {
            add(name, "Always 0; kept for compatibility", &Counter::default());
        }
        metrics.register_the_rest(registry);
        metrics.register_prefetch(registry);
        metrics.register_parallel_apply(registry);
        metrics
    }

    fn register_parallel_apply(&self, registry: &mut Registry) {
        registry.register(
            "synapsedb_replication_parallel_transactions",
            "Transactions of other nodes that parallel apply workers have committed",
            self.parallel_transactions.clone(),
        );
        registry.register(
            "synapsedb_replication_parallel_fallbacks",
            "Times that parallel apply rolled back and its transactions were applied serially",
            self.parallel_fallbacks.clone(),
        );
        registry.register(
            "synapsedb_replication_parallel_workers",
            "Open sessions of parallel apply workers",
            self.parallel_workers.clone(),
        );
    }

    fn register_prefetch(&self, registry: &mut Registry) {
        registry.register(
            "synapsedb_replication_prefetched_keys",
            "Index keys that were looked up ahead of apply",
            self.prefetched_keys.clone(),
        );
        registry.register(
            "synapsedb_replication_prefetch_failures",
            "Prefetch statements and logins that failed or timed out",
            self.prefetch_failures.clone(),
        );
        registry.register(
            "synapsedb_replication_prefetch_sessions",
            "Open prefetch sessions",
            self.prefetch_sessions.clone(),
        );
    }

    /// Registers the metrics that are not plain counters.
    fn register_the_rest(&self, registry: &mut Registry) {
        let name = "synapsedb_replication_conflicts";
        registry.register(name, "Conflicts that were settled here", self.conflicts.clone());
        registry.register(
            "synapsedb_orphans_unresolved",
            "Transactions that were discarded after a failover, may have been acknowledged, and are not dismissed",
            self.unresolved_orphans.clone(),
        );
        registry.register(
            "synapsedb_replication_kept_rows",
            "Rows that unique conflicts have deleted and that are not dismissed, up to 10,000",
            self.kept_rows.clone(),
        );
        registry.register(
            "synapsedb_replication_sequence_overruns",
            "Times that a sequence advanced past the end of this node's range",
            self.sequence_overruns.clone(),
        );
        registry.register(
            "synapsedb_replication_remembered_writes",
            "Commits, deletes and unique claims that not every member is known to have seen",
            self.remembered_writes.clone(),
        );
        registry.register(
            "synapsedb_replication_gather_seconds",
            "So long local transactions gather before they are read together: a part of the lag of the peers",
            self.gather.clone(),
        );
        registry.register(
            "synapsedb_replication_quarantined_changes",
            "Changes of other nodes that wait in quarantine, at most 1000 counted",
            self.quarantined_changes.clone(),
        );
        registry.register(
            "synapsedb_replication_incomplete",
            "1 if this node lacks part of an acknowledged transaction in any database",
            self.incomplete.clone(),
        );
        for (name, help, gauge) in [
            (
                "large_objects",
                "Unreplicated large objects on this node, at most 1000 counted",
                &self.large_objects,
            ),
            (
                "unlogged_tables",
                "Unlogged tables, whose rows are on this node",
                &self.unlogged_tables,
            ),
        ] {
            let help = format!("{help}: they are not replicated");
            registry.register(format!("synapsedb_replication_{name}"), help, gauge.clone());
        }
    }

    /// Sets the gauges of unreplicated objects.
    pub fn not_replicated(&self, found: &UnreplicatedObjects) {
        let value = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        self.large_objects.set(value(found.large_objects));
        self.unlogged_tables.set(value(found.unlogged_tables));
    }

    /// Sets the number of quarantined changes.
    pub fn quarantined(&self, count: i64) {
        self.quarantined_changes.set(count);
    }

    /// Counts one conflict.
    pub fn conflict(&self, kind: &'static str, table: &str) {
        self.conflicts(kind, table, 1);
    }

    /// Counts the conflicts of several rows.
    pub fn conflicts(&self, kind: &'static str, table: &str, rows: u64) {
        self.conflicts
            .get_or_create(&ConflictLabels { kind, table: table.to_owned() })
            .inc_by(rows);
    }

    pub(crate) fn remembered(&self, entries: usize) {
        self.remembered_writes.set(i64::try_from(entries).unwrap_or(i64::MAX));
    }

    /// Counts applied transactions, and their rows that had no effect.
    pub fn applied(&self, transactions: u64, ineffective: u64) {
        self.applied_transactions.inc_by(transactions);
        self.ineffective_rows.inc_by(ineffective);
    }
}
