-- Terminates the clients' transactions for whose rows an apply worker has been waiting. A commit that waits for its quorum ends
-- by itself.
select synapsedb.abort_backend(b.pid) from pg_stat_activity b
where (b.usename <> current_user or b.application_name = 'synapsedb locks') and b.wait_event is distinct from 'SyncRep' and b.pid in (
    select unnest(pg_blocking_pids(a.pid)) from pg_stat_activity a join pg_locks l using (pid)
    where a.application_name like 'synapsedb apply %' and a.usename = current_user and a.datname = current_database()
        and l.locktype in ('transactionid', 'tuple') and l.waitstart < clock_timestamp() - interval '90 ms')
