-- The sessions in the database with OID $1 that may be committing transaction $2, or a prepared transaction if $2 is null.
-- Terminates those that wait for other nodes. Canceling the wait would acknowledge the commit.
select datname::text, case when wait_event = 'SyncRep' then pg_catalog.pg_terminate_backend(pid) else false end
from pg_catalog.pg_stat_activity
where datid = $1 and case when $2::oid is not null then backend_xid::text = $2::text
    else backend_xid is null and (wait_event = 'SyncRep' or state = 'active' and query ~* '\mprepared\M') end
