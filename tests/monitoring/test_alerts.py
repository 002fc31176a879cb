#!/usr/bin/env python3
"""Tests every Prometheus alert with `promtool test rules`: silent on a healthy cluster, firing on its fault.

Each scenario changes a few series of the healthy cluster and lists exactly the alerts that fire.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

RULES = Path(__file__).resolve().parents[2] / "monitoring" / "prometheus" / "alerts.yml"
DAY = 86400
# One sample per minute, in promtool's notation. Time starts at 0.
MINUTES = 3000
ZERO, ONE = f"0x{MINUTES}", f"1x{MINUTES}"

PREPARED_AGE = "synapsedb_transactions_oldest_prepared_seconds,kind='global'"
FAILOVER_TIME = "synapsedb_failover_expected_seconds"
XID_AGE, FREEZE_AGE = "synapsedb_postgres_xid_age", "synapsedb_postgres_freeze_max_age"

PER_NODE = {
    "up": ONE,
    "synapsedb_postgres_ready": ONE,
    "synapsedb_postgres_exits_total": ZERO,
    "synapsedb_failover_primary": ONE,
    "synapsedb_failover_slow_disk": ZERO,
    FAILOVER_TIME: ONE,
    "synapsedb_raft_leader": ZERO,
    "synapsedb_replication_lag_ms,origin='9'": f"20x{MINUTES}",
    "synapsedb_replication_lag_bytes,origin='9'": ZERO,
    "synapsedb_replication_apply_failures_total": ZERO,
    "synapsedb_replication_incomplete": ZERO,
    "synapsedb_replication_suspect": ZERO,
    "synapsedb_replication_quarantined_rows_total": ZERO,
    "synapsedb_replication_verify_differences_total": ZERO,
    "synapsedb_replication_clock_skew_waits_total": ZERO,
    "synapsedb_replication_durability_quorum_lost": ZERO,
    "synapsedb_replication_durability_degraded": ZERO,
    "synapsedb_databases_lagging": ZERO,
    "synapsedb_databases_warnings": ZERO,
    "synapsedb_orphans_unresolved": ZERO,
    "synapsedb_schema_differing_objects": ZERO,
    PREPARED_AGE: ZERO,
    XID_AGE: f"250000000x{MINUTES}",
    FREEZE_AGE: f"200000000x{MINUTES}",
    "synapsedb_deadlock_victims_total": ZERO,
    "synapsedb_backup_archive_failing": ZERO,
    "synapsedb_backup_failed_total": ZERO,
    "synapsedb_backup_last_timestamp_seconds": ZERO,
    "synapsedb_backup_drill_timestamp_seconds": ZERO,
    "synapsedb_backup_drill_succeeded": ZERO,
    "synapsedb_router_wait_longest_seconds": ZERO,
    "synapsedb_router_refused_total,reason='no_node'": ZERO,
    "synapsedb_router_certificate_expires_timestamp_seconds": f"{365 * DAY}x{MINUTES}",
}


def series(metric: str, node: int = 1) -> str:
    name, *labels = metric.split(",")
    labels += ["job='synapsedb'", f"node='node{node}'"]
    return f"{name}{{{','.join(labels)}}}"


HEALTHY = {
    **{series(metric, node): values for metric, values in PER_NODE.items() for node in (1, 2, 3)},
    series("synapsedb_raft_leader"): ONE,
    series(FAILOVER_TIME): ZERO,
    "haproxy_backend_active_servers{proxy='read'}": f"3x{MINUTES}",
    "haproxy_backend_active_servers{proxy='write'}": f"3x{MINUTES}",
    "haproxy_backend_active_servers{proxy='stats'}": ZERO,
}


@dataclass(frozen=True)
class Scenario:
    """Changes to the healthy cluster, and the only alert that fires after `minutes`."""

    name: str
    changes: dict[str, str]
    alert: str | None = None
    minutes: int = 30


def fault(alert: str, metric: str, values: str, minutes: int = 30) -> Scenario:
    return Scenario(f"{alert} fires", {series(metric): values}, alert, minutes)


RISES, FALLS, COUNTS = "0x10 1x100", "1x10 0x100", "0x10 1+1x100"
LAG, LAG_BYTES = "synapsedb_replication_lag_ms,origin='9'", "synapsedb_replication_lag_bytes,origin='9'"
BACKUP = "synapsedb_backup_last_timestamp_seconds"
DRILL, DRILL_SUCCEEDED = "synapsedb_backup_drill_timestamp_seconds", "synapsedb_backup_drill_succeeded"

SCENARIOS = [
    Scenario("a new cluster", {}, minutes=1),
    Scenario("a healthy cluster", {}, minutes=MINUTES),
    Scenario("daily backups", {series(BACKUP): f"1x1440 {DAY}x1440 {2 * DAY}x1440"}, minutes=MINUTES),
    Scenario("a successful restore test", {series(DRILL): "0x10 600x100", series(DRILL_SUCCEEDED): RISES}),
    Scenario("one server restart", {series("synapsedb_postgres_exits_total"): RISES}, minutes=15),
    Scenario("one deadlock", {series("synapsedb_deadlock_victims_total"): RISES}, minutes=15),
    Scenario("downtime is not lag", {series(LAG): "20x5 60000+60000x100", series(LAG_BYTES): "0x5 stale"}),
    fault("AgentDown", "up", FALLS),
    fault("PostgresDown", "synapsedb_postgres_ready", FALLS),
    fault("PostgresKeepsEnding", "synapsedb_postgres_exits_total", COUNTS),
    Scenario("NoPrimary fires", {series("synapsedb_failover_primary", node): FALLS for node in (1, 2, 3)}, "NoPrimary"),
    fault("NoMajority", "synapsedb_raft_leader", FALLS),
    fault("SlowDisk", "synapsedb_failover_slow_disk", ONE),
    Scenario("one slow successor", {series(FAILOVER_TIME, 2): "60x100"}),
    Scenario("two slow successors", {series(FAILOVER_TIME, node): "60x100" for node in (2, 3)}, "SlowFailoverExpected"),
    fault("RowsAreLate", LAG, "20x10 15000x100"),
    fault("RowsAreStuck", "synapsedb_replication_apply_failures_total", COUNTS),
    fault("DatabaseNeedsAttention", "synapsedb_databases_warnings", RISES),
    fault("NodeIncomplete", "synapsedb_replication_incomplete", ONE),
    fault("NodeSuspect", "synapsedb_replication_suspect", ONE),
    fault("ChangesInQuarantine", "synapsedb_replication_quarantined_rows_total", RISES),
    fault("BackupFailed", "synapsedb_backup_failed_total", RISES),
    fault("WalArchiveFailing", "synapsedb_backup_archive_failing", RISES),
    fault("BackupOld", BACKUP, ONE, minutes=MINUTES),
    fault("BackupUseless", DRILL, "0x10 600x100"),
    fault("NodesDiffer", "synapsedb_replication_verify_differences_total", RISES),
    fault("SchemaDrift", "synapsedb_schema_differing_objects", RISES),
    fault("UnresolvedOrphans", "synapsedb_orphans_unresolved", RISES),
    fault("TransactionIdAgeHigh", XID_AGE, "390000000+1000000x100"),
    Scenario("a raised freeze age", {series(XID_AGE): "1100000000x100", series(FREEZE_AGE): "1000000000x100"}),
    Scenario(
        "wraparound is near despite a raised freeze age",
        {series(XID_AGE): "1600000000x100", series(FREEZE_AGE): "1000000000x100"},
        "TransactionIdAgeHigh",
    ),
    fault("ClockIsOff", "synapsedb_replication_clock_skew_waits_total", COUNTS),
    fault("QuorumLost", "synapsedb_replication_durability_quorum_lost", RISES),
    fault("DurabilityDegraded", "synapsedb_replication_durability_degraded", RISES),
    fault("TransactionInDoubt", PREPARED_AGE, "0x10 60+60x100"),
    fault("FrequentGlobalDeadlocks", "synapsedb_deadlock_victims_total", COUNTS),
    fault("ClientsWait", "synapsedb_router_wait_longest_seconds", "0x10 8x100"),
    fault("ClientsRefused", "synapsedb_router_refused_total,reason='no_node'", COUNTS),
    fault("CertificateExpires", "synapsedb_router_certificate_expires_timestamp_seconds", f"{13 * DAY}x100", 90),
    Scenario(
        "LoadBalancerHasNoNode fires", {"haproxy_backend_active_servers{proxy='write'}": FALLS}, "LoadBalancerHasNoNode"
    ),
]


def promtool_test(scenario: Scenario) -> dict[str, object]:
    # Every alert that has fired at any time in the scenario.
    fired = f"group by (alertname) (max_over_time(ALERTS{{alertstate='firing'}}[{scenario.minutes + 1}m]))"
    expected = [{"labels": f'{{alertname="{scenario.alert}"}}', "value": 1}] if scenario.alert else []
    # Samples after the end of the scenario only cost time.
    inputs = {name: values.replace(f"x{MINUTES}", f"x{scenario.minutes}") for name, values in HEALTHY.items()}
    inputs.update(scenario.changes)
    return {
        "name": scenario.name,
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in inputs.items()],
        "promql_expr_test": [{"expr": fired, "eval_time": f"{scenario.minutes}m", "exp_samples": expected}],
    }


def main() -> int:
    untested = set(re.findall(r"- alert: (\w+)", RULES.read_text())) - {scenario.alert for scenario in SCENARIOS}
    if untested:
        print(f"alerts without a scenario: {', '.join(sorted(untested))}")
        return 1
    failed = 0
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "test.json"
        for scenario in SCENARIOS:
            tests = {"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": [promtool_test(scenario)]}
            file.write_text(json.dumps(tests))
            done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
            if done.returncode != 0:
                failed += 1
                print(f"FAIL {scenario.name}\n{done.stdout}{done.stderr}")
    print(f"{len(SCENARIOS) - failed} alert scenarios passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
