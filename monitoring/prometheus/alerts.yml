# Written by `cargo dev monitoring`.
groups:
  - name: synapsedb
    rules:
      - alert: AgentDown
        expr: "up{job=\"synapsedb\"} == 0"
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The agent of {{ $labels.node }} is not responding"
          manual: docs/monitoring.md#agentdown
      - alert: PostgresDown
        expr: "synapsedb_postgres_ready == 0"
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The PostgreSQL server of {{ $labels.node }} does not accept connections"
          manual: docs/monitoring.md#postgresdown
      - alert: PostgresKeepsEnding
        expr: "increase(synapsedb_postgres_exits_total[15m]) > 2"
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "The PostgreSQL server of {{ $labels.node }} has stopped several times in 15 minutes"
          manual: docs/monitoring.md#postgreskeepsending
      - alert: NoPrimary
        expr: "max(synapsedb_failover_primary) == 0"
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no primary: the write endpoint is unavailable"
          manual: docs/monitoring.md#noprimary
      - alert: NoMajority
        expr: "sum(synapsedb_raft_leader) == 0"
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Raft has no quorum: failover and membership changes are impossible"
          manual: docs/monitoring.md#nomajority
      - alert: SlowDisk
        expr: "synapsedb_failover_slow_disk > 0"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node }} is much slower than those of the other nodes"
          manual: docs/monitoring.md#slowdisk
      - alert: SlowFailoverExpected
        expr: "min(synapsedb_failover_expected_seconds > 0) > 5"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A failover would pause writes for more than 5 s"
          manual: docs/monitoring.md#slowfailoverexpected
      - alert: RowsAreLate
        expr: "max by (node, origin) (synapsedb_replication_lag_ms and synapsedb_replication_lag_bytes) > 10000"
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Rows of node {{ $labels.origin }} reach {{ $labels.node }} more than 10 s late"
          manual: docs/monitoring.md#rowsarelate
      - alert: RowsAreStuck
        expr: "increase(synapsedb_replication_apply_failures_total[5m]) > 0"
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} cannot apply a transaction of another node and keeps retrying"
          manual: docs/monitoring.md#rowsarestuck
      - alert: NodeIncomplete
        expr: "synapsedb_replication_incomplete > 0"
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} lacks part of an acknowledged transaction: see synapsedb status"
          manual: docs/monitoring.md#nodeincomplete
      - alert: NodeSuspect
        expr: "synapsedb_replication_suspect > 0"
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has a table that is corrupt or differs from the majority: see synapsedb status"
          manual: docs/monitoring.md#nodesuspect
      - alert: ChangesInQuarantine
        expr: "increase(synapsedb_replication_quarantined_rows_total[1h]) > 0"
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has quarantined changes: the nodes differ until they are retried"
          manual: docs/monitoring.md#changesinquarantine
      - alert: DatabaseNeedsAttention
        expr: "synapsedb_databases_lagging + synapsedb_databases_warnings > 0"
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} reports lag or a warning for an additional database"
          manual: docs/monitoring.md#databaseneedsattention
      - alert: BackupFailed
        expr: "increase(synapsedb_backup_failed_total[1h]) > 0"
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} could not complete a backup"
          manual: docs/monitoring.md#backupfailed
      - alert: WalArchiveFailing
        expr: "synapsedb_backup_archive_failing > 0"
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} reports that WAL is not being archived: recent commits cannot be restored"
          manual: docs/monitoring.md#walarchivefailing
      - alert: BackupOld
        expr: "time() - max(synapsedb_backup_last_timestamp_seconds > 0) > 172800"
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup is older than two days"
          manual: docs/monitoring.md#backupold
      - alert: BackupUseless
        expr: "(synapsedb_backup_drill_timestamp_seconds unless synapsedb_backup_drill_succeeded == 1) > 0"
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "A restore test failed"
          manual: docs/monitoring.md#backupuseless
      - alert: NodesDiffer
        expr: "increase(synapsedb_replication_verify_differences_total[1d]) > 0"
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "A comparison found rows that differ between the nodes"
          manual: docs/monitoring.md#nodesdiffer
      - alert: SchemaDrift
        expr: "synapsedb_schema_differing_objects > 0"
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The schema of {{ $labels.node }} differs from that of other nodes"
          manual: docs/monitoring.md#schemadrift
      - alert: UnresolvedOrphans
        expr: "synapsedb_orphans_unresolved > 0"
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has discarded transactions that may have been acknowledged"
          manual: docs/monitoring.md#unresolvedorphans
      - alert: TransactionIdAgeHigh
        expr: "synapsedb_postgres_xid_age > clamp_max(2 * synapsedb_postgres_freeze_max_age, 1.5e9)"
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Vacuum on {{ $labels.node }} is not freezing old transaction IDs"
          manual: docs/monitoring.md#transactionidagehigh
      - alert: ClockIsOff
        expr: "increase(synapsedb_replication_clock_skew_waits_total[5m]) > 0"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} delays the rows of a node whose clock is too far ahead"
          manual: docs/monitoring.md#clockisoff
      - alert: QuorumLost
        expr: "synapsedb_replication_durability_quorum_lost == 1"
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "Commits on {{ $labels.node }} wait: too few members acknowledge them"
          manual: docs/monitoring.md#quorumlost
      - alert: DurabilityDegraded
        expr: "synapsedb_replication_durability_degraded == 1"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Commits on {{ $labels.node }} currently do not wait for other members"
          manual: docs/monitoring.md#durabilitydegraded
      - alert: TransactionInDoubt
        expr: "synapsedb_transactions_oldest_prepared_seconds{kind=\"global\"} > 30"
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A global transaction has been prepared on {{ $labels.node }} for more than 30 s and holds its locks"
          manual: docs/monitoring.md#transactionindoubt
      - alert: FrequentGlobalDeadlocks
        expr: "sum(increase(synapsedb_deadlock_victims_total[15m])) > 5"
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Global deadlocks have aborted more than five transactions in 15 minutes"
          manual: docs/monitoring.md#frequentglobaldeadlocks
      - alert: ClientsWait
        expr: "synapsedb_router_wait_longest_seconds > 5"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.node }} has waited for a server connection for more than 5 s"
          manual: docs/monitoring.md#clientswait
      - alert: ClientsRefused
        expr: "increase(synapsedb_router_refused_total{reason=~\"too_many_clients|too_many_startups|no_node\"}[5m]) > 0"
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The router of {{ $labels.node }} refuses clients: {{ $labels.reason }}"
          manual: docs/monitoring.md#clientsrefused
      - alert: CertificateExpires
        expr: "synapsedb_router_certificate_expires_timestamp_seconds - time() < 14 * 86400"
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.node }} expires within two weeks"
          manual: docs/monitoring.md#certificateexpires
      - alert: LoadBalancerHasNoNode
        expr: "haproxy_backend_active_servers{proxy=~\"read|write\"} == 0"
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "HAProxy has no node left for the {{ $labels.proxy }} endpoint"
          manual: docs/monitoring.md#loadbalancerhasnonode
