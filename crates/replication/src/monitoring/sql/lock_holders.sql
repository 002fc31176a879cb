-- For the origin of each apply worker that waits for a lock, describes the session at the head of the lock queue.
with recursive queue (origin, pid) as (
    select pg_catalog.split_part(application_name, ' ', 3), pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid))
    from pg_catalog.pg_stat_activity
    where application_name like 'synapsedb apply %' and usename = current_user and wait_event_type = 'Lock'
        and datname = pg_catalog.current_database()
        and query_start < pg_catalog.clock_timestamp() - interval '1 s'
    union
    select origin, b.pid from queue, pg_catalog.unnest(pg_catalog.pg_blocking_pids(queue.pid)) b (pid)
)
select distinct on (origin) origin, case
    when pid = 0 then 'a prepared transaction: see pg_prepared_xacts on this node'
    when a.wait_event = 'SyncRep' then pg_catalog.format('process %s, whose commit waits for other nodes', pid)
    else pg_catalog.format('process %s (%s): end its transaction, or run pg_terminate_backend(%1$s) on this node',
        pid, pg_catalog.concat_ws(', ', nullif(a.backend_type, 'client backend'), a.state)) end
from queue left join pg_catalog.pg_stat_activity a using (pid)
where a.wait_event_type is distinct from 'Lock'
order by origin, a.xact_start
