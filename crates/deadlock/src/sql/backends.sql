-- The backends that wait for a lock or for other nodes, and those that block them. Process IDs are of type oid, which
-- is unsigned. A parallel worker counts as its leader, as in pg_blocking_pids(). The backends $1 wait for the agent, by
-- sleeping in an event trigger.
with activity as materialized (
    -- Usually nothing waits, which these functions show at less cost than the view.
    select * from pg_catalog.pg_stat_activity
    where pg_catalog.cardinality($1::oid[]) > 0 or exists (select from pg_catalog.pg_stat_get_backend_idset() id
        where pg_catalog.pg_stat_get_backend_wait_event_type(id) in ('Lock', 'IPC'))
), locks as materialized (
    select l.*, (locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid)::text
        as tag
    from pg_catalog.pg_locks l
    where not granted or pid is null
), modes (mode, number, conflicts) as (
    values ('AccessShareLock', 1, array[8]),
        ('RowShareLock', 2, array[7, 8]),
        ('RowExclusiveLock', 3, array[5, 6, 7, 8]),
        ('ShareUpdateExclusiveLock', 4, array[4, 5, 6, 7, 8]),
        ('ShareLock', 5, array[3, 4, 6, 7, 8]),
        ('ShareRowExclusiveLock', 6, array[3, 4, 5, 6, 7, 8]),
        ('ExclusiveLock', 7, array[2, 3, 4, 5, 6, 7, 8]),
        ('AccessExclusiveLock', 8, array[1, 2, 3, 4, 5, 6, 7, 8])
), prepared_locks as materialized (
    -- pg_blocking_pids() reports every prepared transaction as 0. Its lock on its own transaction ID identifies it.
    select held.tag, m.number, x.gid
    from pg_catalog.pg_prepared_xacts x
    join locks own on own.pid is null and own.transactionid = x.transaction
    join locks held on held.pid is null and held.virtualtransaction = own.virtualtransaction
    join modes m on m.mode = held.mode
    where held.tag in (select tag from locks where not granted)
), requests as (
    select distinct on (1) coalesce(a.leader_pid, a.pid) as backend, l.*, m.conflicts
    from locks l join activity a using (pid) join modes m using (mode)
    where not l.granted and l.waitstart is not null
    order by 1, l.waitstart
), waits as materialized (
    select backend as pid, waitstart, locktype,
        pg_catalog.array_remove(pg_catalog.pg_blocking_pids(backend), 0) as pids,
        array(select distinct p.gid from prepared_locks p where p.tag = r.tag and p.number = any (r.conflicts)) as gids,
        mode || ' on ' || case
            when locktype = 'transactionid' then 'transaction ' || transactionid
            when locktype = 'virtualxid' then 'virtual transaction ' || virtualxid
            when locktype = 'advisory' then
                pg_catalog.format('advisory lock [%s,%s,%s,%s]', database, classid, objid, objsubid)
            when locktype = 'tuple' then
                pg_catalog.format('tuple (%s,%s) of relation %s of database %s', page, tuple, relation, database)
            when locktype = 'relation' then pg_catalog.format('relation %s of database %s', relation, database)
            when locktype = 'object' then
                pg_catalog.format('object %s of class %s of database %s', objid, classid, database)
            else locktype
        end as lock
    from requests r
)
select a.pid::oid as pid,
    case when a.usename = current_user and a.datname = pg_catalog.current_database()
        then pg_catalog.substring(a.application_name, '^synapsedb apply ([0-9]+)$') end
        as apply_origin,
    coalesce(a.backend_type = 'client backend' and a.usename <> current_user, false) as is_client,
    -- As bytes, because each has the encoding of its own database.
    pg_catalog.textsend(coalesce(a.usename::text, '')) as role,
    pg_catalog.substr(pg_catalog.textsend(coalesce(a.query, '')), 1, 1024) as statement,
    (extract(epoch from a.xact_start) * 1000000)::bigint as transaction_start_us,
    a.wait_event is not distinct from 'SyncRep' and a.datname = pg_catalog.current_database() as is_committing,
    case when a.wait_event = 'PgSleep' then (extract(epoch from a.query_start) * 1000000)::bigint end as sleeping_since_us,
    (extract(epoch from w.waitstart) * 1000000)::bigint as wait_start_us,
    w.lock, w.locktype = 'tuple' as is_row_queue, w.pids::oid[] as pids, w.gids
from activity a left join waits w using (pid)
where w.pid is not null or a.wait_event = 'SyncRep' or a.pid in (select pg_catalog.unnest(pids) from waits)
    or a.pid::oid = any ($1)
