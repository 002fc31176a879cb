-- The sessions that wait for other nodes while a WAL sender whose name starts with $1 waits for one of their locks. The view
-- pg_stat_activity would read shared catalogs, which may be locked.
with recursive chain (pid) as (
    select pid from pg_catalog.pg_stat_get_activity(null)
    where backend_type = 'walsender' and starts_with(application_name, $1) and wait_event_type = 'Lock'
    union
    select b.pid from chain, unnest(pg_catalog.pg_blocking_pids(chain.pid)) b (pid)
)
select pid from chain where (select wait_event from pg_catalog.pg_stat_get_activity(chain.pid)) = 'SyncRep'
