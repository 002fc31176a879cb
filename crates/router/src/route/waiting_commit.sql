-- The transaction for whose commit process $1 waits for other members. COMMIT PREPARED has no ID of its own.
select pg_catalog.concat(backend_xid) from pg_catalog.pg_stat_get_activity($1) where wait_event = 'SyncRep'
