-- The transactions that hold or await the DDL lock, with their requests to drain tables. A prepared one has no process ID.
with locks as materialized (
    select l.* from pg_catalog.pg_locks l
    where l.granted and (l.locktype = 'transactionid'
        or l.database = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
            and (l.relation = 'synapsedb.ddl_lock'::pg_catalog.regclass and l.mode = 'RowShareLock'
                or l.locktype = 'advisory' and l.objsubid = 2 and l.classid between 1398361601 and 1398361603))
)
select pg_catalog.min(pid)::oid as pid,
    pg_catalog.min(transactionid::text::bigint) filter (where mode = 'ExclusiveLock') as xid,
    pg_catalog.array_agg(objid order by objid) filter (where classid = 1398361601) as tables,
    pg_catalog.array_agg(objid order by objid) filter (where classid = 1398361602) as schemas,
    pg_catalog.min(objid) filter (where classid = 1398361603) as ticket
from locks
group by virtualtransaction
having pg_catalog.bool_or(locktype = 'relation')
