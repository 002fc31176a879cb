//! The contents of the dashboards.

use super::{Dashboard, Panel, Query};

const fn always(expression: &'static str, legend: &'static str) -> Query {
    Query { expression, legend, quiet: "" }
}

const fn sometimes(expression: &'static str, legend: &'static str, quiet: &'static str) -> Query {
    Query { expression, legend, quiet }
}

const NO_CLIENT: &str = "no client has connected yet";
const NO_GLOBAL_TRANSACTION: &str = "no transaction has used two-phase commit yet";

/// All dashboards.
pub const DASHBOARDS: &[Dashboard] = &[CLUSTER, REPLICATION, ROUTER, CONTROL];

const CLUSTER: Dashboard = Dashboard {
    name: "synapsedb-cluster",
    title: "SynapseDB: cluster",
    panels: &[
        Panel {
            title: "Agents and servers that work",
            unit: "none",
            queries: &[
                always("sum(up{job=\"synapsedb\"})", "agents"),
                always("sum(synapsedb_postgres_ready)", "PostgreSQL servers"),
            ],
        },
        Panel {
            title: "Primary",
            unit: "none",
            queries: &[always("max(synapsedb_failover_primary)", "number of the node")],
        },
        Panel {
            title: "Changes of the primary",
            unit: "none",
            queries: &[always("max(synapsedb_failover_epoch)", "epoch")],
        },
        Panel {
            title: "Transactions of clients",
            unit: "ops",
            queries: &[sometimes(
                "sum by (node) (rate(synapsedb_router_transactions_total[1m]))",
                "{{node}}",
                NO_CLIENT,
            )],
        },
        Panel {
            title: "Clients",
            unit: "none",
            queries: &[always("sum by (endpoint) (synapsedb_router_clients)", "{{endpoint}}")],
        },
        Panel {
            title: "Rows behind, worst of all origins",
            unit: "ms",
            queries: &[always(
                "max by (node) (synapsedb_replication_lag_ms and synapsedb_replication_lag_bytes)",
                "{{node}}",
            )],
        },
        Panel {
            title: "Memory of the agents",
            unit: "bytes",
            queries: &[always("process_resident_memory_bytes{job=\"synapsedb\"}", "{{node}}")],
        },
        Panel {
            title: "Processor time of the agents",
            unit: "percentunit",
            queries: &[always(
                "rate(process_cpu_seconds_total{job=\"synapsedb\"}[1m])",
                "{{node}}",
            )],
        },
        Panel {
            title: "Alerts",
            unit: "none",
            queries: &[sometimes(
                "sum by (alertname) (ALERTS{alertstate=\"firing\"})",
                "{{alertname}}",
                "nothing is wrong",
            )],
        },
    ],
};

const REPLICATION: Dashboard = Dashboard {
    name: "synapsedb-replication",
    title: "SynapseDB: replication and conflicts",
    panels: &[
        Panel {
            title: "Delay from commit to apply",
            unit: "ms",
            queries: &[always("synapsedb_replication_lag_ms", "{{origin}} to {{node}}")],
        },
        Panel {
            title: "WAL not applied yet",
            unit: "bytes",
            queries: &[always("synapsedb_replication_lag_bytes", "{{origin}} to {{node}}")],
        },
        Panel {
            title: "Transactions published and applied",
            unit: "ops",
            queries: &[
                always(
                    "rate(synapsedb_replication_published_transactions_total[1m])",
                    "{{node}} published",
                ),
                always(
                    "rate(synapsedb_replication_applied_transactions_total[1m])",
                    "{{node}} applied",
                ),
            ],
        },
        Panel {
            title: "Bytes between the nodes",
            unit: "Bps",
            queries: &[always(
                "rate(synapsedb_replication_fetched_bytes_total[1m])",
                "to {{node}}",
            )],
        },
        Panel {
            title: "Conflicts settled",
            unit: "ops",
            queries: &[sometimes(
                "sum by (kind) (rate(synapsedb_replication_conflicts_total[5m]))",
                "{{kind}}",
                "there was no conflict",
            )],
        },
        Panel {
            title: "Changes put into quarantine",
            unit: "none",
            queries: &[always(
                "increase(synapsedb_replication_quarantined_rows_total[1h])",
                "{{node}}",
            )],
        },
        Panel {
            title: "Schema objects that differ from the majority",
            unit: "none",
            queries: &[always("synapsedb_schema_differing_objects", "{{node}}")],
        },
        Panel {
            title: "Transactions that were tried again",
            unit: "ops",
            queries: &[
                always("rate(synapsedb_replication_apply_failures_total[5m])", "{{node}} failed"),
                always(
                    "rate(synapsedb_replication_slow_transactions_total[5m])",
                    "{{node}} row by row",
                ),
            ],
        },
        Panel {
            title: "Members that acknowledge commits",
            unit: "none",
            queries: &[
                always("synapsedb_replication_durability_members_acknowledged", "{{node}}"),
                always("max(synapsedb_replication_durability_members_needed)", "needed"),
            ],
        },
        Panel {
            title: "Sessions that wait for other members",
            unit: "none",
            queries: &[always("synapsedb_replication_durability_waiting_sessions", "{{node}}")],
        },
        Panel {
            title: "Global transactions",
            unit: "ops",
            queries: &[sometimes(
                "sum by (outcome) (rate(synapsedb_router_global_commits_total[1m]))",
                "{{outcome}}",
                NO_GLOBAL_TRANSACTION,
            )],
        },
        Panel {
            title: "Two-phase commit latency, 99th percentile",
            unit: "s",
            queries: &[sometimes(
                "histogram_quantile(0.99, sum by (node, le) (rate(synapsedb_transactions_commit_seconds_bucket[1m])))",
                "{{node}}",
                NO_GLOBAL_TRANSACTION,
            )],
        },
        Panel {
            title: "Prepared global transactions",
            unit: "none",
            queries: &[
                always("synapsedb_transactions_prepared{kind=\"global\"}", "{{node}}"),
                always(
                    "max(synapsedb_transactions_oldest_prepared_seconds{kind=\"global\"})",
                    "age of the oldest (s)",
                ),
            ],
        },
        Panel {
            title: "Global deadlocks",
            unit: "none",
            queries: &[always("sum(increase(synapsedb_deadlock_victims_total[5m]))", "victims")],
        },
        Panel {
            title: "Shards per node",
            unit: "none",
            queries: &[sometimes("synapsedb_shards_owned", "{{node}}", "no table is distributed")],
        },
        Panel {
            title: "Rows per shard owner",
            unit: "none",
            queries: &[sometimes("synapsedb_shards_rows", "{{node}}", "no table is distributed")],
        },
        Panel {
            title: "Commits per shard owner",
            unit: "ops",
            queries: &[sometimes(
                "synapsedb_shards_writes_per_second",
                "{{node}}",
                "no table is distributed",
            )],
        },
    ],
};

const ROUTER: Dashboard = Dashboard {
    name: "synapsedb-router",
    title: "SynapseDB: router",
    panels: &[
        Panel {
            title: "Clients by state",
            unit: "none",
            queries: &[always(
                "sum by (endpoint, state) (synapsedb_router_clients)",
                "{{endpoint}} {{state}}",
            )],
        },
        Panel {
            title: "Server connections",
            unit: "none",
            queries: &[sometimes(
                "sum by (state) (synapsedb_router_server_connections)",
                "{{state}}",
                NO_CLIENT,
            )],
        },
        Panel {
            title: "Longest wait for a server connection",
            unit: "s",
            queries: &[always("synapsedb_router_wait_longest_seconds", "{{node}}")],
        },
        Panel {
            title: "Transaction time, 99 of 100",
            unit: "s",
            queries: &[sometimes(
                "histogram_quantile(0.99, sum by (endpoint, le) \
                 (rate(synapsedb_router_transaction_duration_seconds_bucket[1m])))",
                "{{endpoint}}",
                NO_CLIENT,
            )],
        },
        Panel {
            title: "Where transactions go",
            unit: "ops",
            queries: &[sometimes(
                "sum by (endpoint, exported_node) (rate(synapsedb_router_assignments_total[1m]))",
                "{{endpoint}} to node {{exported_node}}",
                NO_CLIENT,
            )],
        },
        Panel {
            title: "Bytes from and to clients",
            unit: "Bps",
            queries: &[
                sometimes(
                    "sum(rate(synapsedb_router_received_bytes_total[1m]))",
                    "received",
                    NO_CLIENT,
                ),
                sometimes("sum(rate(synapsedb_router_sent_bytes_total[1m]))", "sent", NO_CLIENT),
            ],
        },
        Panel {
            title: "Clients refused",
            unit: "none",
            queries: &[sometimes(
                "sum by (reason) (increase(synapsedb_router_refused_total[5m]))",
                "{{reason}}",
                "nobody was refused",
            )],
        },
        Panel {
            title: "Sessions ended by the cluster",
            unit: "none",
            queries: &[sometimes(
                "sum by (reason) (increase(synapsedb_router_sessions_ended_total{reason!~\"client|client_lost\"}[5m]))",
                "{{reason}}",
                "no session was ended",
            )],
        },
        Panel {
            title: "Interrupted commits",
            unit: "none",
            queries: &[sometimes(
                "sum by (outcome) (increase(synapsedb_router_outcomes_total[5m]))",
                "{{outcome}}",
                "no commit was interrupted",
            )],
        },
    ],
};

const CONTROL: Dashboard = Dashboard {
    name: "synapsedb-control",
    title: "SynapseDB: control plane",
    panels: &[
        Panel {
            title: "Raft leader",
            unit: "none",
            queries: &[always("synapsedb_raft_leader", "{{node}}")],
        },
        Panel {
            title: "Raft term",
            unit: "none",
            queries: &[always("synapsedb_raft_term", "{{node}}")],
        },
        Panel {
            title: "Raft log not applied",
            unit: "none",
            queries: &[always(
                "synapsedb_raft_last_index - synapsedb_raft_applied_index",
                "{{node}}",
            )],
        },
        Panel {
            title: "Durable writes of the Raft log, 99 of 100",
            unit: "s",
            queries: &[always(
                "histogram_quantile(0.99, sum by (node, le) (rate(synapsedb_raft_write_seconds_bucket[5m])))",
                "{{node}}",
            )],
        },
        Panel {
            title: "Heartbeats",
            unit: "ops",
            queries: &[always(
                "rate(synapsedb_gossip_heartbeats_received_total[1m])",
                "to {{node}}",
            )],
        },
        Panel {
            title: "Age of the last heartbeat",
            unit: "ms",
            queries: &[always("synapsedb_replication_heartbeat_age_ms", "{{origin}} at {{node}}")],
        },
        Panel {
            title: "Changes of what is believed of members",
            unit: "none",
            queries: &[sometimes(
                "sum by (node) (increase(synapsedb_gossip_changes_total[5m]))",
                "{{node}}",
                "nothing has changed",
            )],
        },
        Panel {
            title: "Calls between agents",
            unit: "ops",
            queries: &[always("sum by (node) (rate(synapsedb_peers_calls_total[1m]))", "{{node}}")],
        },
        Panel {
            title: "Starts and failed probes of the servers",
            unit: "none",
            queries: &[
                always("increase(synapsedb_postgres_starts_total[1h])", "{{node}} starts"),
                always(
                    "increase(synapsedb_postgres_probe_failures_total[1h])",
                    "{{node}} failed probes",
                ),
            ],
        },
    ],
};
