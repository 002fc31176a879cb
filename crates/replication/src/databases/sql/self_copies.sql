-- The transactions that use their session's database as a template. Only CREATE DATABASE locks a database in this mode.
select a.backend_xid::text::oid
from pg_catalog.pg_stat_get_activity(null) a join pg_catalog.pg_locks l on (l.pid, l.objid) = (a.pid, a.datid)
where a.wait_event = 'SyncRep' and a.backend_xid is not null and l.locktype = 'object'
    and l.classid = 'pg_catalog.pg_database'::pg_catalog.regclass and l.mode = 'ShareLock' and l.granted
