-- The sessions that wait for other nodes while the WAL sender named $1 waits for one of their locks.
with recursive chain (pid) as (
    select pid from pg_catalog.pg_stat_activity
    where backend_type = 'walsender' and application_name = $1 and wait_event_type = 'Lock'
    union
    select b.pid from chain, unnest(pg_catalog.pg_blocking_pids(chain.pid)) b (pid)
)
select pid from chain join pg_catalog.pg_stat_activity using (pid) where wait_event = 'SyncRep'
