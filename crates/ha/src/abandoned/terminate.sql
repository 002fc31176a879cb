-- For each session of one router (process ID, age in seconds, closed by the router), returns whether it exists and
-- whether this statement terminates it. No session is terminated while it is executing or committing. The router may
-- still return to the sessions that it has not closed, so they are terminated only if one that it has left idle is in
-- the way: it blocks a session, or has locks that sessions can test without waiting. Those in a lock queue, which would
-- block next, are then terminated too.
with named as materialized (
    select n.place, n.is_closed, a.pid, a.wait_event_type, a.backend_xid is not null as may_lock_rows,
        a.wait_event_type = 'Client'
            and coalesce(a.state_change, a.backend_start) < pg_catalog.clock_timestamp() - interval '250 ms'
            as is_left_alone
    from unnest($1::bigint[], $2::float8[], $3::boolean[]) with ordinality n (pid, age_s, is_closed, place)
    -- A younger session has only reused the process ID. One second allows for clock drift.
    left join pg_catalog.pg_stat_activity a on a.pid = n.pid and a.backend_type = 'client backend'
        and a.backend_start < pg_catalog.clock_timestamp() - pg_catalog.make_interval(secs => n.age_s - 1)
), in_the_way as materialized (
    select pid, is_left_alone from named
    where wait_event_type in ('Client', 'Lock') and exists (select from named where is_left_alone) and (may_lock_rows
        or pid in (select pid from pg_catalog.pg_locks where locktype = 'advisory')
        or pid in (select pg_catalog.unnest(pg_catalog.pg_blocking_pids(w.pid)) from pg_catalog.pg_stat_activity w
            where w.wait_event_type = 'Lock'))
)
select pid is not null,
    case when is_closed and is_left_alone
        or pid in (select pid from in_the_way) and exists (select from in_the_way where is_left_alone)
    then synapsedb.abort_backend(pid) else false end
from named order by place
