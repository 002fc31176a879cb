//! What calls somebody.

use super::{ALERTS_PAGE, Alert};

/// All alerts.
pub const ALERTS: &[Alert] = &[
    Alert {
        name: "AgentDown",
        watched: "up{job=\"synapsedb\"}",
        condition: "== 0",
        lasting: "1m",
        severity: "critical",
        summary: "The agent of {{ $labels.node }} is not responding",
        quiet: "",
    },
    Alert {
        name: "PostgresDown",
        watched: "synapsedb_postgres_ready",
        condition: "== 0",
        lasting: "30s",
        severity: "critical",
        summary: "The PostgreSQL server of {{ $labels.node }} does not accept connections",
        quiet: "",
    },
    Alert {
        name: "PostgresKeepsEnding",
        watched: "increase(synapsedb_postgres_exits_total[15m])",
        condition: "> 2",
        lasting: "0s",
        severity: "warning",
        summary: "The PostgreSQL server of {{ $labels.node }} has stopped several times in 15 minutes",
        quiet: "",
    },
    Alert {
        name: "NoPrimary",
        watched: "max(synapsedb_failover_primary)",
        condition: "== 0",
        lasting: "30s",
        severity: "critical",
        summary: "The cluster has no primary: the write endpoint is unavailable",
        quiet: "",
    },
    Alert {
        name: "NoMajority",
        watched: "sum(synapsedb_raft_leader)",
        condition: "== 0",
        lasting: "30s",
        severity: "critical",
        summary: "Raft has no quorum: failover and membership changes are impossible",
        quiet: "",
    },
    Alert {
        name: "RowsAreLate",
        // `lag_bytes` is absent while the origin is down, when `lag_ms` measures its downtime.
        watched: "max by (node, origin) (synapsedb_replication_lag_ms and synapsedb_replication_lag_bytes)",
        condition: "> 10000",
        lasting: "2m",
        severity: "warning",
        summary: "Rows of node {{ $labels.origin }} reach {{ $labels.node }} more than 10 s late",
        quiet: "",
    },
    Alert {
        name: "RowsAreStuck",
        watched: "increase(synapsedb_replication_apply_failures_total[5m])",
        condition: "> 0",
        lasting: "10m",
        severity: "critical",
        summary: "{{ $labels.node }} cannot apply a transaction of another node and keeps retrying",
        quiet: "",
    },
    Alert {
        name: "NodeIncomplete",
        watched: "synapsedb_replication_incomplete",
        condition: "> 0",
        lasting: "0s",
        severity: "critical",
        summary: "{{ $labels.node }} lacks part of an acknowledged transaction: see synapsedb status",
        quiet: "",
    },
    Alert {
        name: "ChangesInQuarantine",
        watched: "increase(synapsedb_replication_quarantined_rows_total[1h])",
        condition: "> 0",
        lasting: "0s",
        severity: "warning",
        summary: "{{ $labels.node }} has quarantined changes: the nodes differ until they are retried",
        quiet: "",
    },
    Alert {
        name: "DatabaseNeedsAttention",
        watched: "synapsedb_databases_lagging + synapsedb_databases_warnings",
        condition: "> 0",
        lasting: "2m",
        severity: "warning",
        summary: "{{ $labels.node }} reports lag or a warning for an additional database",
        quiet: "",
    },
    Alert {
        name: "BackupFailed",
        watched: "increase(synapsedb_backup_failed_total[1h])",
        condition: "> 0",
        lasting: "0s",
        severity: "warning",
        summary: "{{ $labels.node }} could not complete a backup",
        quiet: "",
    },
    Alert {
        name: "WalArchiveFailing",
        watched: "synapsedb_backup_archive_failing",
        condition: "> 0",
        lasting: "0s",
        severity: "critical",
        summary: "{{ $labels.node }} reports that WAL is not being archived: recent commits cannot be restored",
        quiet: "",
    },
    Alert {
        name: "BackupOld",
        watched: "time() - max(synapsedb_backup_last_timestamp_seconds > 0)",
        condition: "> 172800",
        lasting: "10m",
        severity: "warning",
        summary: "The newest backup is older than two days",
        quiet: "no backup was made",
    },
    Alert {
        name: "BackupUseless",
        watched: "(synapsedb_backup_drill_timestamp_seconds unless synapsedb_backup_drill_succeeded == 1)",
        condition: "> 0",
        lasting: "0s",
        severity: "critical",
        summary: "A restore test failed",
        quiet: "the last backup that was tried was whole",
    },
    Alert {
        name: "NodesDiffer",
        watched: "increase(synapsedb_replication_verify_differences_total[1d])",
        condition: "> 0",
        lasting: "0s",
        severity: "critical",
        summary: "A comparison found rows that differ between the nodes",
        quiet: "",
    },
    Alert {
        name: "SchemaDrift",
        watched: "synapsedb_schema_differing_objects",
        condition: "> 0",
        lasting: "1m",
        severity: "critical",
        summary: "The schema of {{ $labels.node }} differs from that of other nodes",
        quiet: "",
    },
    Alert {
        name: "UnresolvedOrphans",
        watched: "synapsedb_orphans_unresolved",
        condition: "> 0",
        lasting: "0s",
        severity: "critical",
        summary: "{{ $labels.node }} has discarded transactions that may have been acknowledged",
        quiet: "",
    },
    Alert {
        name: "ClockIsOff",
        watched: "increase(synapsedb_replication_clock_skew_waits_total[5m])",
        condition: "> 0",
        lasting: "1m",
        severity: "warning",
        summary: "{{ $labels.node }} delays the rows of a node whose clock is too far ahead",
        quiet: "",
    },
    Alert {
        name: "QuorumLost",
        watched: "synapsedb_replication_durability_quorum_lost",
        condition: "== 1",
        lasting: "10s",
        severity: "critical",
        summary: "Commits on {{ $labels.node }} wait: too few members acknowledge them",
        quiet: "",
    },
    Alert {
        name: "DurabilityDegraded",
        watched: "synapsedb_replication_durability_degraded",
        condition: "== 1",
        lasting: "1m",
        severity: "warning",
        summary: "Commits on {{ $labels.node }} currently do not wait for other members",
        quiet: "",
    },
    Alert {
        name: "TransactionInDoubt",
        watched: "synapsedb_transactions_oldest_prepared_seconds{kind=\"global\"}",
        condition: "> 30",
        lasting: "1m",
        severity: "critical",
        summary: "A global transaction has been prepared on {{ $labels.node }} for more than 30 s and holds its locks",
        quiet: "",
    },
    Alert {
        name: "FrequentGlobalDeadlocks",
        watched: "sum(increase(synapsedb_deadlock_victims_total[15m]))",
        condition: "> 5",
        lasting: "0s",
        severity: "warning",
        summary: "Global deadlocks have aborted more than five transactions in 15 minutes",
        quiet: "",
    },
    Alert {
        name: "ClientsWait",
        watched: "synapsedb_router_wait_longest_seconds",
        condition: "> 5",
        lasting: "1m",
        severity: "warning",
        summary: "A client of {{ $labels.node }} has waited for a server connection for more than 5 s",
        quiet: "",
    },
    Alert {
        name: "ClientsRefused",
        watched: "increase(synapsedb_router_refused_total{reason=~\"too_many_clients|too_many_startups|no_node\"}[5m])",
        condition: "> 0",
        lasting: "1m",
        severity: "warning",
        summary: "The router of {{ $labels.node }} refuses clients: {{ $labels.reason }}",
        quiet: "nobody was refused",
    },
    Alert {
        name: "CertificateExpires",
        watched: "synapsedb_router_certificate_expires_timestamp_seconds - time()",
        condition: "< 14 * 86400",
        lasting: "1h",
        severity: "warning",
        summary: "The certificate of {{ $labels.node }} expires within two weeks",
        quiet: "",
    },
    Alert {
        name: "LoadBalancerHasNoNode",
        watched: "haproxy_backend_active_servers{proxy=~\"read|write\"}",
        condition: "== 0",
        lasting: "10s",
        severity: "critical",
        summary: "HAProxy has no node left for the {{ $labels.proxy }} endpoint",
        quiet: "there is no HAProxy",
    },
];

/// As Prometheus reads them.
pub(super) fn text() -> String {
    let mut text =
        "# Written by `cargo dev monitoring`.\ngroups:\n  - name: synapsedb\n    rules:\n"
            .to_owned();
    for alert in ALERTS {
        let Alert { name, watched, condition, lasting, severity, summary, .. } = alert;
        let anchor = name.to_lowercase();
        // A text of JSON is one of YAML, too.
        let quoted = |text: String| serde_json::Value::String(text).to_string();
        for line in [
            format!("      - alert: {name}"),
            format!("        expr: {}", quoted(format!("{watched} {condition}"))),
            format!("        for: {lasting}"),
            format!("        labels: {{severity: {severity}}}"),
            "        annotations:".to_owned(),
            format!("          summary: {}", quoted((*summary).to_owned())),
            format!("          manual: {ALERTS_PAGE}#{anchor}"),
        ] {
            text.push_str(&line);
            text.push('\n');
        }
    }
    text
}
