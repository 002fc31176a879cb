-- The xids of the prepared transactions that hold a lock for which an apply worker waits.
with worker as (
    select pid, wait_event from pg_catalog.pg_stat_activity
    where application_name like 'synapsedb apply %' and usename = current_user and wait_event_type = 'Lock'
        and datname = pg_catalog.current_database()
),
-- Of the sessions that wait for one row, only the first waits for the row's holder.
waiter as (
    select pid from worker
    union select pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid)) from worker where wait_event = 'tuple'
),
locks as materialized (
    select pid, granted, virtualtransaction, transactionid,
        row(locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid)::text
            as object,
        pg_catalog.array_position(
            array['AccessShareLock', 'RowShareLock', 'RowExclusiveLock', 'ShareUpdateExclusiveLock', 'ShareLock',
                'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'], mode) as level
    from pg_catalog.pg_locks
    where exists (select from worker) and (pid is null or not granted)
)
select distinct prepared.transaction::text
from waiter
join locks wanted on wanted.pid = waiter.pid
join locks held on held.pid is null and held.object = wanted.object
join locks own on own.pid is null and own.virtualtransaction = held.virtualtransaction
join pg_catalog.pg_prepared_xacts prepared on prepared.transaction = own.transactionid
-- PostgreSQL's table of conflicting lock modes.
where wanted.level + held.level > 8 and (wanted.level, held.level) <> (5, 5)
    or wanted.level + held.level = 8 and wanted.level between 3 and 5
