-- Ends the wait of process $1 for other nodes. Its transaction stays committed.
select pg_catalog.pg_cancel_backend(pid) from pg_catalog.pg_stat_get_activity($1) where wait_event = 'SyncRep'
