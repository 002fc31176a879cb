-- Terminates the sessions whose commits wait for other nodes in this database, so that none is acknowledged.
select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_activity
where wait_event = 'SyncRep' and datname = pg_catalog.current_database()
