-- The clients whose locks delay the DDL or TRUNCATE of process $1, or the session named $2 if that delays the process or $1 is 0.
-- A commit that waits for its quorum is left alone: it ends as soon as the other nodes respond.
with waiting as materialized (
    select pid, application_name, query from pg_catalog.pg_stat_activity where usename = current_user and wait_event_type = 'Lock'
        and datname = pg_catalog.current_database()),
direct as (
    select pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid)) as pid from waiting
    where pid = $1::integer and pg_catalog.strpos(query, 'synapsedb.run_') > 0),
blocking as (
    select pid from direct
    union
    select pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid)) from waiting
    where application_name = $2::text and ($1::integer = 0 or pid in (select pid from direct)))
select a.pid, a.xact_start::text,
    (extract(epoch from pg_catalog.clock_timestamp() - a.xact_start) * 1000)::bigint,
    a.state = 'active', a.application_name in ('pg_dump', 'pg_dumpall'),
    pg_catalog.format('role "%s", application "%s", %s', a.usename, a.application_name, a.state)
from blocking join pg_catalog.pg_stat_activity a using (pid)
where a.backend_type = 'client backend' and a.xact_start is not null and a.wait_event is distinct from 'SyncRep'
    and not (a.usename = current_user and a.application_name like 'synapsedb %')
