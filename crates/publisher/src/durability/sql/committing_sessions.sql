-- The sessions that may be waiting for other nodes to confirm transaction $1. If it was prepared ($2), its session has no ID.
select pid, backend_xid::text::oid from pg_stat_get_activity(null)
where wait_event = 'SyncRep' and datid = (select oid from pg_database where datname = current_database())
    and coalesce(backend_xid::text::oid = $1, $2)
